//! Calls whose result FUSE cannot give. The guest's thread is *held*: it is seized and interrupted while it waits for its reply, and so
//! stops at the end of its call. There the result is set right, or the call is repeated.
//!
//! The interrupt does not end the call, as the kernel waits for a request that has been read whatever comes (`request_wait_answer`,
//! fs/fuse/dev.c). A thread that another one traces cannot be held. A freeze then has the call made again
//! (`checkpoint::tracee::restart`).

pub mod appends;
pub mod forked_buffers;
pub mod gates;
pub mod killed;
pub mod polls;
pub mod renames;
pub mod repeat;
pub mod stat;

use super::call::Call;
use super::pending::Waiter;
use super::{Hold, HostView};
use checkpoint::tracee::{Seizing, is_in_exec, restart, thread_goes_on};
use linux::proc::status::Status;
use linux::ptrace::{self, Regs, Stop};
use nix::errno::Errno;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Interval at which a thread is looked at whose process is being frozen.
pub const LOOK_AGAIN: Duration = Duration::from_micros(50);
/// Longest wait for the interrupt of a thread that this process has seized.
const INTERRUPTED_WITHIN: Duration = Duration::from_secs(5);
/// Attempts to hold a thread, after which it counts as a debugger's.
const REFUSALS: u32 = 3;
/// Time after which a retreat that did not happen is asked for again.
const RETREAT_AGAIN: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Threads {
    pub gates: gates::Gates,
    renames: renames::Renames,
    /// When the way home was last asked for.
    retreated: Mutex<Option<Instant>>,
    /// The files that guests write through memory, on kernels before Linux 6.7.
    mapped: Mutex<BTreeSet<u64>>,
}

impl Threads {
    /// Whether the way home is to be asked for now.
    pub fn may_retreat(&self) -> bool {
        let mut asked = self.retreated.lock();
        asked.is_none_or(|asked| asked.elapsed() >= RETREAT_AGAIN)
            && asked.insert(Instant::now()).elapsed() < RETREAT_AGAIN
    }

    /// Notes a file that was opened for such a mapping while guests were built. Later they go home to map one.
    pub fn note_mapped(&self, node: u64) {
        if linux::kernel::version() < (6, 7) {
            self.mapped.lock().insert(node);
        }
    }
}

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

/// Holds the thread of a request. `false`: it will be stopped by others, or cannot be.
pub fn hold(view: &HostView, waiter: &Waiter) -> bool {
    hold_thread(view, waiter, false)
}

/// [`hold`] for a call that may have a lock of the kernel's, as on a folder. It does not wait until a freeze comes to its thread: the
/// freeze stops one process after the other, and cannot stop one that waits for that lock.
pub fn hold_with_locks(call: &Call<'_>) -> bool {
    call.may_wait && hold_thread(call.view, &call.waiter, true)
}

/// [`hold_with_locks`] for any call. One that the thread makes for a tracer would never be stopped by that, and an execve(2) would
/// give a traced thread fewer rights.
pub fn hold_if_free(call: &Call<'_>) -> bool {
    tracer_of(call.tid()) == Some(0) && !is_in_exec(call.tid()) && hold_with_locks(call)
}

fn hold_thread(view: &HostView, waiter: &Waiter, has_locks: bool) -> bool {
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
fn repair(tid: i32, mut regs: Regs) -> Result<(), Errno> {
    if restart::repeat_stat(&mut regs) || restart::hide_interrupt(&mut regs) {
        ptrace::set_regs(tid, &regs)
    } else {
        Ok(())
    }
}
