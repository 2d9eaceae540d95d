//! Holds a guest's thread: it is seized and interrupted while it waits for its reply, and so stops at the end of its call.
//!
//! The interrupt does not end the call, as the kernel waits for a request that has been read whatever comes (`request_wait_answer`,
//! fs/fuse/dev.c). A thread that another one traces cannot be held. A freeze then has the call made again
//! (`checkpoint::tracee::restart`).

pub mod killed;

use super::pending::Waiter;
use super::{Hold, HostView};
use checkpoint::tracee::{Seizing, is_in_exec, restart, thread_goes_on};
use linux::proc::status::Status;
use linux::ptrace::{self, Regs, Stop};
use nix::errno::Errno;
use std::time::{Duration, Instant};

/// Interval at which a thread is looked at whose process is being frozen.
pub const LOOK_AGAIN: Duration = Duration::from_micros(50);
/// Longest wait for the interrupt of a thread that this process has seized.
pub const INTERRUPTED_WITHIN: Duration = Duration::from_secs(5);
/// Attempts to hold a thread, after which it counts as a debugger's.
const REFUSALS: u32 = 3;

/// The tracer of a thread; 0: it has none. `None`: the thread is gone.
pub fn tracer_of(tid: i32) -> Option<i32> {
    Status::read(tid).ok()?.decimal("TracerPid").map(|tracer| tracer as i32)
}

/// Whether a thread belongs to this process.
pub fn is_own_thread(tid: i32) -> bool {
    std::path::Path::new(&format!("/proc/self/task/{tid}")).exists()
}

/// Whether a thread will stop at the end of its call without this view's doing, or is ending. A freeze seizes all threads before it
/// interrupts the first: one that got its reply in between would run on.
pub fn is_stopped_by_others(tid: i32, is_interrupted: bool) -> bool {
    // The tracer of a killed process waits for the ends of all threads, and these for their replies.
    tracer_of(tid).is_none_or(|tracer| {
        is_interrupted && (tracer != 0 && !Seizing::is_under_way(tracer, tid) || !thread_goes_on(tid))
    })
}

/// Seizes and interrupts a thread that waits for a reply. `false`: it cannot be traced.
pub fn seize(tid: i32) -> bool {
    let _seizing = Seizing::begin();
    let mut tries = std::iter::repeat_with(|| ptrace::try_seize(tid, 0));
    // Another thread's execve(2) either fails, or kills this one and waits for its end. The thread's own one waits for the reply.
    let is_in_vain = || !thread_goes_on(tid) || is_in_exec(tid);
    let is_held = tid > 0 && tries.find(|tried| *tried != Err(Errno::EAGAIN) || is_in_vain()) == Some(Ok(()));
    if is_held {
        // ESRCH: the thread is just being killed, and reports its end.
        let _ = ptrace::interrupt(tid);
    }
    is_held
}

/// Holds the thread of a request. `false`: it will be stopped by others, or cannot be. If its call `has_locks` of the kernel's, as on a
/// folder, this does not wait until a freeze comes to the thread: the freeze stops one process after the other, and cannot stop one that
/// waits for such a lock.
pub fn hold(view: &HostView, waiter: &Waiter, has_locks: bool) -> bool {
    let (tid, begun, mut refusals) = (waiter.header.tid(), Instant::now(), 0);
    let is_stopped = || is_stopped_by_others(tid, waiter.is_interrupted());
    while !view.home.is_given_up() {
        match view.hooks.may_hold(tid) {
            Hold::Yes if seize(tid) => return true,
            Hold::Later if has_locks && seize(tid) => return true,
            Hold::Yes if is_own_thread(tid) => return false,
            // Copying memory takes short freezes, of which the hooks know nothing.
            Hold::Yes
                if tracer_of(tid).is_some_and(is_own_thread) && begun.elapsed() < INTERRUPTED_WITHIN =>
            {
                match is_stopped() {
                    true => return false,
                    false => std::thread::sleep(LOOK_AGAIN),
                }
            }
            // The tracer may just have gone.
            Hold::Yes if refusals < REFUSALS && thread_goes_on(tid) => refusals += 1,
            Hold::Later if !is_stopped() => std::thread::sleep(LOOK_AGAIN),
            Hold::Yes | Hold::Later | Hold::No => return false,
        }
    }
    false
}

/// Waits until a thread that is held stands, calls `correct`, and lets it run. `None`: it has ended.
pub fn at_end_of_call<T>(
    tid: i32,
    correct: impl FnOnce(Regs) -> Result<T, Errno>,
) -> Option<Result<T, Errno>> {
    let signal = match ptrace::await_sole(tid) {
        Ok(Some(Stop::Signal(signal))) => signal,
        Ok(Some(Stop::Gone(_))) | Err(_) => return None,
        Ok(_) => 0,
    };
    let corrected = ptrace::regs(tid).and_then(correct);
    if ptrace::detach(tid, signal) == Err(Errno::ESRCH) {
        ptrace::await_killed(tid);
    }
    Some(corrected)
}

/// Lets a thread that is held go on at the end of its call. The call is repeated if it has failed for the hold's sake.
pub fn release(tid: i32) {
    at_end_of_call(tid, |regs| repair(tid, regs));
}

/// A stat(2) is repeated too, as nobody else could hold the thread to set its numbers right.
pub fn repair(tid: i32, mut regs: Regs) -> Result<(), Errno> {
    if restart::repeat_stat(&mut regs) || restart::hide_interrupt(&mut regs) {
        ptrace::set_regs(tid, &regs)
    } else {
        Ok(())
    }
}
