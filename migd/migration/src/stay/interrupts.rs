//! Repairs an open, read or write of a pipe or terminal of home's that a signal ends.
//!
//! FUSE can only answer `EINTR`, never "restart". So the thread is taken to an event stop, where its result is changed
//! to `ERESTARTSYS` before the kernel looks at the signal's action (kernel/signal.c).

use checkpoint::tracee::restart;
use homefs::InterruptReply;
use linux::ptrace::{self, Stop};
use nix::errno::Errno;

/// Lets the thread `tid` out of its wait, and repairs its call.
///
/// A thread of its own does that. Home's answer may be on its way already, and the guest may then stop only at the end
/// of its next call, for which it can need the main thread.
pub fn repair_soon(tid: i32, reply: InterruptReply) {
    let (give, take) = std::sync::mpsc::sync_channel(1);
    let work = move || {
        if let Ok(Err(error)) = take.recv().map(|reply| repair(tid, reply)) {
            // The thread has ended.
            tracing::debug!(tid, %error, "an interrupted call was not repaired");
        }
    };
    // Without a thread, nobody takes the reply, and the program sees `EINTR`.
    let _ = linux::threads::spawn("repair", work);
    if let Err(unsent) = give.send(reply) {
        unsent.0.interrupted();
    }
}

fn repair(tid: i32, reply: InterruptReply) -> Result<(), Errno> {
    if !reply.is_awaited() {
        return Ok(());
    }
    let is_held = reply.hold();
    reply.interrupted();
    if !is_held {
        return Ok(());
    }
    let signal = loop {
        ptrace::await_any();
        match ptrace::wait_own(tid, false)? {
            Some(Stop::Gone(_)) => return Ok(()),
            Some(Stop::Signal(signal)) => break signal,
            Some(_) => break 0,
            // An execve(2) may drop the interrupt. If it changes the thread's number, the end of this tracer lets the thread go.
            None => ptrace::interrupt(tid)?,
        }
    };
    let mut regs = ptrace::regs(tid)?;
    // The thread may have got its answer meanwhile, and have gone on to a stat(2).
    if restart::hide_interrupt(&mut regs) || restart::repeat_stat(&mut regs) {
        ptrace::set_regs(tid, &regs)?;
    }
    ptrace::detach(tid, signal)
}
