//! Polls of regular files, which are always ready.
//!
//! Home's kernel refuses to put such a file into an epoll, and programs then read it another way. The host's kernel takes any file
//! of FUSE. A program that relied on this would wait for ever when it is home, so the call is undone, and fails as it would there.
//! A program that waits for edges, as all in Go do, reads until `EAGAIN`. It is spared the cost.

use crate::client::call::Call;
use crate::client::hold::at_end_of_call;
use crate::proto::fuse::{Answer, NumberOut};
use linux::proc::{call_of, status::Status};
use linux::ptrace::{self, Regs};
use linux::{epoll, process_vm};
use nix::errno::Errno;
use zerocopy::IntoBytes;

/// The events that poll(2) finds at a regular file.
const ALWAYS_READY: i16 = libc::POLLIN | libc::POLLOUT | libc::POLLRDNORM | libc::POLLWRNORM;

/// Answers a POLL of a file that is no stream.
pub fn poll_regular(call: &Call<'_>) -> Answer<()> {
    let tid = call.tid();
    let is_held = call.view.hooks.may_remember() && adds_to_epoll(tid) && call.hold_with_locks();
    call.answer_now(Ok(NumberOut::new(ALWAYS_READY as usize).as_bytes()));
    if is_held && let Some(Err(errno)) = at_end_of_call(tid, |regs| refuse(tid, regs)) {
        tracing::debug!(tid, %errno, "a regular file stays in a guest's epoll");
    }
    Ok(())
}

/// Whether a thread adds a target that is to be refused. Files of `/sys` and `/proc` can be watched for urgent events at home too.
fn adds_to_epoll(tid: i32) -> bool {
    let Some((libc::SYS_epoll_ctl, [_, how, _, event, ..])) = call_of(tid) else { return false };
    let mut events = [0; 4];
    let is_read = how as i32 == libc::EPOLL_CTL_ADD && process_vm::read(tid, event, &mut events).is_ok();
    let has = |any: i32| i32::from_ne_bytes(events) & any != 0;
    is_read && has(libc::EPOLLIN | libc::EPOLLOUT) && !has(libc::EPOLLET | libc::EPOLLPRI)
}

/// Undoes the epoll_ctl(2) at whose end a thread stands, unless it has added an epoll that has the file.
fn refuse(tid: i32, mut regs: Regs) -> Result<(), Errno> {
    let pid = Status::read(tid).ok().and_then(|status| status.decimal("Tgid")).ok_or(Errno::ESRCH)? as i32;
    let (epoll, file) = (regs.rdi() as i32, regs.rdx() as i32);
    if regs.rax() != 0
        || !linux::proc::link(tid, &format!("fd/{file}")).is_ok_and(|name| name.starts_with(b"/"))
    {
        return Ok(());
    }
    epoll::change_from_outside((pid, epoll), (pid, file), file, &|epoll, file| epoll.delete(file))?;
    regs.set_rax(-libc::EPERM as u64);
    ptrace::set_regs(tid, &regs)
}
