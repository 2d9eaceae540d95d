//! Makes the threads beside the leader when the memory is in place. Each new thread makes its own calls at once
//! ([`Tracee::add_threads`]), and inherits from its maker what is equal.

use super::threads::{self, Inheritance};
use crate::image::{ProcessImage, ThreadImage};
use crate::restore::RestoreError;
use crate::tracee::{Call, NewThread, Tracee};

/// Makes the threads of the image, with their TIDs. Gives what they have from the leader. `None`: there are no other
/// threads.
pub(crate) fn make(tracee: &mut Tracee, image: &ProcessImage) -> Result<Option<Inheritance>, RestoreError> {
    let Some((leader, others)) = image.threads.split_first().filter(|(_, others)| !others.is_empty()) else {
        return Ok(None);
    };
    let of_leader = Inheritance::of_leader(tracee, leader)?;
    let with = |first: i32| others.iter().filter(move |one| one.apart.fs_with == first);
    add(tracee, 0, with(0), &of_leader.comm)?;
    for first in others.iter().filter(|thread| thread.apart.fs.is_some()) {
        let maker = threads::place(tracee, first.tid)?;
        let args = [libc::CLONE_FS as u64, 0, 0, 0, 0, 0];
        tracee.must(maker, "unshare", libc::SYS_unshare, args)?;
        add(tracee, maker, with(first.tid), &first.comm)?;
    }
    Ok(Some(of_leader))
}

/// Thread `maker`, whose name is `comm`, makes threads.
fn add<'a>(
    tracee: &mut Tracee,
    maker: usize,
    which: impl Iterator<Item = &'a ThreadImage>,
    comm: &[u8],
) -> Result<(), RestoreError> {
    let new = |thread: &ThreadImage| NewThread {
        tid: thread.tid,
        clear_child_tid: thread.clear_child_tid,
        calls: calls_of(thread, comm),
    };
    let new: Vec<NewThread> = which.map(new).collect();
    Ok(tracee.add_threads(maker, &new)?)
}

/// Calls that a new thread makes at once. Settings that its child processes would inherit come later
/// ([`Inheritance::lacks`]). A new thread has no alternate stack (sigaltstack(2)), and no registration of rseq(2).
fn calls_of(thread: &ThreadImage, comm: &[u8]) -> Vec<Call> {
    let mut calls: Vec<Call> = threads::set_robust_list(thread).into_iter().collect();
    if thread.altstack.2 != 0 {
        calls.push(threads::set_altstack(thread));
    }
    calls.extend(threads::register_rseq(thread));
    if thread.comm != comm {
        calls.push(threads::name(thread));
    }
    calls
}
