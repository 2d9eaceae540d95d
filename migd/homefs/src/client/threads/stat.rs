//! stat(2) of a guest, answered as at home.
//!
//! The kernel puts the mount's device number into its answer, whatever the server says. So the thread is held, and the structure is
//! set right before the program sees it. The call is the kernel's own: names, rights and descriptors mean what they mean to the guest,
//! and files that are not home's cost nothing. Under a debugger of this node, the call shows the mount's number.

use crate::client::cache::Closure;
use crate::client::call::Call;
use crate::client::hold::{at_end_of_call, hold, repair};
use crate::proto::Stat;
use checkpoint::tracee::restart;
use linux::process_vm;
use linux::ptrace::Regs;
use nix::errno::Errno;

/// Has `answer` give the kernel a file's attributes, and sets the result right if the request comes of a stat(2).
pub fn complete(call: &Call<'_>, found: &Stat, answer: impl FnOnce() -> bool) {
    let (view, tid) = (call.view, call.tid());
    // The kernel asks the same for itself in other calls. In execve(2) the thread cannot be seized before it has the reply.
    let is_stat =
        || linux::proc::call_of_asker(tid).is_some_and(|(number, _)| restart::STATS.contains(&number));
    if !call.may_wait
        || call.waiter.is_answered()
        || !view.hooks.may_remember()
        || !is_stat()
        || !hold(view, &call.waiter, false)
    {
        answer();
        return;
    }
    let is_leased = view.cache.show(call.header.nodeid);
    view.cache.stat_caches.set(Closure::InVain, !is_leased);
    answer();
    let set_right = |regs: Regs| {
        if restart::is_answered_stat(&regs) { write(tid, &regs, found) } else { repair(tid, regs) }
    };
    match at_end_of_call(tid, |regs| set_right(regs).map(|()| regs.rip())) {
        Some(Ok(behind)) if is_leased && view.cache.stat_caches.count(behind) => {
            view.hooks.wants_stat_cache(tid, behind)
        }
        Some(Err(errno)) if errno != Errno::ESRCH => {
            tracing::warn!(tid, %errno, "a guest sees this node's number of a file system")
        }
        _ => {}
    }
}

/// Writes home's numbers into the structure that the call has filled.
fn write(tid: i32, regs: &Regs, home: &Stat) -> Result<(), Errno> {
    let pair = |(major, minor): (u32, u32)| u64::from(major) | u64::from(minor) << 32;
    // `struct stat` and `struct statx`, include/uapi.
    if regs.orig_rax() as i64 == libc::SYS_statx {
        let at = regs.r8();
        process_vm::write(tid, at + 32, &home.inode.to_le_bytes())?;
        process_vm::write(tid, at + 136, &pair(home.device).to_le_bytes())?;
        if home.is_stream {
            process_vm::write(tid, at + 28, &(home.mode as u16).to_le_bytes())?;
            process_vm::write(tid, at + 128, &pair(home.stands_for).to_le_bytes())?;
        }
        return Ok(());
    }
    let at = if regs.orig_rax() as i64 == libc::SYS_newfstatat { regs.rdx() } else { regs.rsi() };
    let mut numbers = [0; 16];
    numbers[..8].copy_from_slice(&libc::makedev(home.device.0, home.device.1).to_le_bytes());
    numbers[8..].copy_from_slice(&home.inode.to_le_bytes());
    process_vm::write(tid, at, &numbers)?;
    if home.is_stream {
        process_vm::write(tid, at + 24, &home.mode.to_le_bytes())?;
        let stands_for = libc::makedev(home.stands_for.0, home.stands_for.1);
        process_vm::write(tid, at + 40, &stands_for.to_le_bytes())?;
    }
    Ok(())
}
