//! Finds threads whose asynchronous I/O request a stop would end.

use crate::image::{Backing, Vma};
use crate::inspect::Blocker;
use linux::proc;
use linux::proc::status::Status;

/// Names threads that wait in io_submit(2). The call itself waits for a request that the file does not handle
/// asynchronously, such as a read from a pipe or an eventfd. A stop makes such a request fail with `EINTR`, and no
/// call could begin it again (aio_rw_done in fs/aio.c).
pub fn blockers(pid: i32, vmas: &[Vma], blockers: &mut Vec<Blocker>) {
    if !vmas.iter().any(|vma| matches!(vma.backing, Backing::Aio { .. })) {
        return;
    }
    for tid in proc::tids(pid).unwrap_or_default() {
        if waits_in_submission(pid, tid) {
            let what = format!("thread {tid} waits in io_submit(2): a stop would end its request with EINTR");
            blockers.push(Blocker { kind: "kernel", what });
        }
    }
}

/// Whether a thread sleeps in io_submit(2). A thread that waits for a disk is no blocker: it cannot be interrupted,
/// and the freeze waits for it.
fn waits_in_submission(pid: i32, tid: i32) -> bool {
    let text = proc::read(pid, &format!("task/{tid}/syscall")).unwrap_or_default();
    let is_call = text.starts_with(format!("{} ", libc::SYS_io_submit).as_bytes());
    is_call && Status::of_thread(pid, tid).is_ok_and(|status| status.state() == 'S')
}
