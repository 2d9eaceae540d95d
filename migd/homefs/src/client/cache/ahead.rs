//! The one rule for reading ahead: who has missed several times in a folder gets the rest of it.
//!
//! After a few misses the list comes, which tells what is missing. When the misses amount to a quarter of the folder, each further one
//! brings the next entries along. If they were misses of opens, the files come open, with their contents if these are small.

use super::state::State;
use crate::proto::fuse::Dirent;
use crate::proto::{MOST_WALKS, OpenAhead, Walk};

/// The misses after which the list comes. They double each time that it is recalled, as in a folder that is being filled.
const FOR_LIST: usize = 2;
/// The misses after which entries come in any case.
const FOR_ENTRIES: usize = 64;
/// Most files that are opened ahead at once. Their contents have to fit into the reply.
const MOST_OPENS: usize = 64;

/// The misses in a folder.
#[derive(Default)]
pub struct Misses {
    /// For look-ups and for opens: their number, and the bytes of the list that have been read ahead.
    kinds: [(usize, usize); 2],
    lost_lists: u32,
}

impl Misses {
    pub fn lose_list(&mut self) {
        *self = Misses { lost_lists: (self.lost_lists + 1).min(20), ..Misses::default() };
    }
}

/// Notes a miss. Returns whether the list is to come with it, and the walks.
pub fn miss(state: &mut State, folder: u64, opens: bool) -> (bool, Vec<Walk>) {
    let list = state.list(folder).cloned();
    let Some(misses) = state.node_mut(folder).map(|node| &mut node.misses) else { return Default::default() };
    misses.kinds[usize::from(opens)].0 += 1;
    let (count, mut done) = misses.kinds[usize::from(opens)];
    // A list may be too long, or its folder not leased. So it is asked for ever more seldom.
    let Some(list) = list else {
        return (count >= FOR_LIST << misses.lost_lists && count.is_power_of_two(), Vec::new());
    };
    if count < (list.count() / 4).clamp(FOR_LIST, FOR_ENTRIES) {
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
        open: opens.then_some(OpenAhead::Contents),
    };
    let walks =
        entries.filter(is_wanted).take(if opens { MOST_OPENS } else { MOST_WALKS - 1 }).map(walk).collect();
    state.change_node(folder, |node| node.misses.kinds[usize::from(opens)].1 = done);
    (false, walks)
}
