//! The rule for prefetching: a guest that keeps missing in a folder gets the rest of it.
//!
//! After a few misses the list comes, which tells what is missing. Each miss earns some credit, and so does each use of a
//! prefetched entry. When the credit pays for the folder's next entries, a miss brings them along. So a walk soon waits once for a
//! folder, and what comes in vain is a small multiple of what is used. After misses of opens the files come open, with their
//! contents if small.

use super::misses::Kind;
use super::state::State;
use crate::proto::fuse::Dirent;
use crate::proto::{MOST_WALKS, Prefetch, Walk};

/// The misses after which the list comes. They double each time that it is recalled, as in a folder that is being filled.
const FOR_LIST: usize = 2;
/// Most files that are prefetched at once. Their contents have to fit into the reply.
const MOST_OPENS: usize = 64;

/// Notes a miss. Returns whether the list is to come with it, and the walks.
pub fn miss(state: &mut State, folder: u64, kind: Kind) -> (bool, Vec<Walk>) {
    let (opens, credit) = (kind == Kind::Open, state.credit.note_miss(kind));
    let list = state.list(folder).cloned();
    let Some(misses) = state.node_mut(folder).map(|node| &mut node.misses) else { return Default::default() };
    misses.kinds[kind as usize].0 += 1;
    let (count, mut done) = misses.kinds[kind as usize];
    // A list may be too long, or its folder not leased. So it is asked for ever more seldom.
    let Some(list) = list else {
        return (count >= FOR_LIST << misses.lost_lists && count.is_power_of_two(), Vec::new());
    };
    let most = if opens { MOST_OPENS } else { MOST_WALKS - 1 };
    if count < FOR_LIST || credit < list.count().min(most) {
        return Default::default();
    }
    let is_wanted = |entry: &Dirent<'_>| match state.name(folder, entry.name).flatten() {
        _ if matches!(entry.name, b"." | b"..") || opens && entry.head.kind != u32::from(libc::DT_REG) => {
            false
        }
        Some(node) => state.stat(node).is_none() || opens && state.version(node).is_none(),
        None => true,
    };
    let entries =
        Dirent::all(list.entries.get(done..).unwrap_or_default()).inspect(|entry| done += entry.size());
    let walk = |entry: Dirent<'_>| Walk {
        from: folder,
        path: entry.name.to_vec(),
        open: opens.then_some(Prefetch::Contents),
    };
    let walks: Vec<Walk> = entries.filter(is_wanted).take(most.min(credit)).map(walk).collect();
    state.credit.spend(kind, walks.len());
    state.change_node(folder, |node| node.misses.kinds[kind as usize].1 = done);
    (false, walks)
}
