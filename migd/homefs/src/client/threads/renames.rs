//! Renames that the kernel would take for done without asking home.
//!
//! If both names of a rename(2) lead to one file, the call succeeds and does nothing (`vfs_rename`, fs/namei.c). The kernel's lock on
//! the folders does not hold at home. So it may find a file under its old name, and then under the one that somebody else has just
//! given it. Both would have won the file. Such a call is repeated. The kernel itself notices a folder with two names.

use super::repeat;
use crate::client::call::Call;
use crate::lease::Object;
use crate::proto::Entry;
use foldhash::HashMap;
use linux::proc::call_of_asker;
use nix::errno::Errno;
use parking_lot::Mutex;

/// Most threads whose last look-up is remembered.
const MOST_THREADS: usize = 4096;

/// A thread's look-up.
#[derive(Clone, Copy)]
struct Found {
    name: Object,
    node: u64,
    /// A rename was repeated for this file.
    was_doubted: bool,
}

/// The last look-up of each thread.
#[derive(Default)]
pub struct Renames(Mutex<HashMap<i32, Found>>);

/// Has the call of a LOOKUP repeated, if it is such a rename. Returns whether the request has been answered.
pub fn repeat_if_overtaken(call: &Call<'_>, name: &[u8], entry: Entry) -> bool {
    let (view, tid, Entry { node, stat }) = (call.view, call.tid(), entry);
    let name = Object::name(call.header.nodeid, name);
    let mut all = view.threads.renames.0.lock();
    if all.len() >= MOST_THREADS {
        all.clear();
    }
    let before = all.get(&tid).copied().filter(|before| before.node == node);
    // A file with several links may really have both names.
    let was_doubted = stat.links > 1 && before.is_some_and(|before| before.was_doubted);
    all.insert(tid, Found { name, node, was_doubted });
    drop(all);
    let dentries = &view.cache.dentries;
    let ticket = dentries.ticket();
    let has_other_name = before.is_some_and(|before| before.name != name)
        || !dentries.is_settled(ticket) && view.cache.is_known_twice(node);
    let renames = || {
        let number = call_of_asker(tid).map(|(number, _)| number);
        matches!(number, Some(libc::SYS_rename | libc::SYS_renameat | libc::SYS_renameat2))
    };
    if stat.kind() == libc::S_IFDIR || was_doubted || !has_other_name || !renames() {
        return false;
    }
    view.threads.renames.0.lock().insert(tid, Found { name, node, was_doubted: true });
    view.cache.forget([(node, 1)].into_iter());
    if repeat::after(call, || _ = dentries.settle(ticket)).is_none() {
        // The kernel then looks both names up once more.
        call.answer_now(Err(Errno::ESTALE));
    }
    true
}
