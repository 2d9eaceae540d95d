//! stat(2) of a guest, answered as at home.
//!
//! The kernel puts the mount's device number into its answer, whatever the server says. So the thread is held at the
//! end of its call, where the structure is set right before the program sees it:
//!
//! ```mermaid
//! sequenceDiagram
//!     participant G as guest's thread
//!     participant K as kernel
//!     participant R as reader of /dev/fuse
//!     participant H as home
//!     G->>K: stat, fstat, statx …
//!     K->>R: GETATTR
//!     R->>H: GETATTR
//!     R->>K: seize and interrupt the thread, which waits for the answer
//!     H->>K: the answer
//!     K->>R: the thread stands at the end of its call
//!     R->>G: home's numbers; the thread runs on
//! ```
//!
//! The call is the kernel's own: names, rights and descriptors mean what they mean to the guest. The interrupt does not
//! end it, as a GETATTR is waited for whatever comes (`request_wait_answer`, fs/fuse/dev.c). Files that are not home's
//! cost nothing. A seccomp notification would do it for all files, but lets a signal that comes before it is received
//! end a stat(2) with `EINTR`.
//!
//! If another process traces the thread, it cannot be held here. A freeze then has the call made again
//! (`checkpoint::tracee::restart`). Under a debugger of this node, the call shows the mount's number.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use checkpoint::tracee::{Seizing, is_in_exec, restart, thread_goes_on};
use linux::proc::status::Status;
use linux::process_vm;
use linux::ptrace::{self, Regs, Stop};
use nix::errno::Errno;

use super::{Hold, HostView};
use crate::abi::{self, OutHeader};
use crate::home_stat::HomeStat;

/// Interval at which a thread is looked at whose process is being frozen.
const LOOK_AGAIN: Duration = Duration::from_micros(50);
/// Longest wait for the interrupt of a thread that this process has seized.
const INTERRUPTED_WITHIN: Duration = Duration::from_secs(5);
/// Attempts to hold a thread, after which it counts as a debugger's.
const REFUSALS: u32 = 3;

/// A stat(2) that waits for home's answer.
#[derive(Debug, Default)]
pub struct Stat(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The thread may have its answer: it is held, or will not be.
    is_ready: bool,
    /// Home's answer, if it has come before the thread may have it.
    waiting: Option<Vec<u8>>,
    home: Option<HomeStat>,
    /// The kernel has told of an interrupt of the thread.
    is_interrupted: bool,
}

impl Stat {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records home's answer, and `home`, the numbers that came with it. Gives the frame that the kernel is to get at
    /// once, if any.
    pub fn answered(&self, frame: Vec<u8>, home: Option<HomeStat>) -> Option<Vec<u8>> {
        let mut state = self.state();
        state.home = home;
        if state.is_ready {
            return Some(frame);
        }
        state.waiting = Some(frame);
        None
    }

    /// Records that the thread may have its answer, and gives the answer if it has come.
    pub fn ready(&self) -> Option<Vec<u8>> {
        let mut state = self.state();
        state.is_ready = true;
        state.waiting.take()
    }

    /// Records that the thread was interrupted while it waited.
    pub fn interrupted(&self) {
        self.state().is_interrupted = true;
    }

    /// Whether the thread was interrupted while it waited.
    pub fn is_interrupted(&self) -> bool {
        self.state().is_interrupted
    }

    /// Whether the thread will stop at the end of its call without this view's doing, or is ending. A freeze seizes all
    /// threads before it interrupts the first: one that got its answer in between would run on.
    pub fn is_stopped_by_others(&self, tid: i32) -> bool {
        tracer_of(tid).is_none_or(|tracer| {
            // The tracer of a killed process waits for the ends of all threads, and these for their answers.
            self.is_interrupted()
                && (tracer != 0 && !Seizing::is_under_way(tracer as i32, tid) || !thread_goes_on(tid))
        })
    }

    /// Waits for the end of the call of a thread that is held ([`hold`]), corrects the call's result and lets the
    /// thread run. Returns the address at which the thread goes on.
    pub fn complete(&self, tid: i32) -> Option<u64> {
        let behind =
            at_end_of_call(tid, |regs| set_right(tid, regs, self.state().home).map(|()| regs.rip()))?;
        if let Err(errno) = behind
            && errno != Errno::ESRCH
        {
            tracing::warn!(tid, %errno, "a guest sees this node's number of a file system");
        }
        behind.ok()
    }
}

/// Waits until a thread that is held ([`hold`]) stands, calls `correct`, and lets it run. `None`: it has ended.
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

/// The tracer of a thread; 0: it has none. `None`: the thread is gone.
pub fn tracer_of(tid: i32) -> Option<u64> {
    Status::read(tid).ok()?.decimal("TracerPid")
}

/// Whether a thread of this process is the tracer.
fn is_traced_here(tid: i32) -> bool {
    tracer_of(tid).is_some_and(|tracer| is_own_thread(tracer as i32))
}

/// Whether a thread belongs to this process.
pub fn is_own_thread(tid: i32) -> bool {
    std::path::Path::new(&format!("/proc/self/task/{tid}")).exists()
}

/// Makes a thread that waits for an answer stop at the end of its call. `false`: the thread cannot be traced.
pub fn hold(tid: i32) -> bool {
    let _seizing = Seizing::begin();
    let mut tries = std::iter::repeat_with(|| ptrace::try_seize(tid, 0));
    // Another thread's execve(2) either fails, or kills this one and waits for its end. The thread's own one waits for the answer.
    let is_in_vain = || !thread_goes_on(tid) || is_in_exec(tid);
    let held = tid > 0 && tries.find(|tried| *tried != Err(Errno::EAGAIN) || is_in_vain()) == Some(Ok(()));
    if held {
        // ESRCH: the thread is just being killed, and reports its end.
        let _ = ptrace::interrupt(tid);
    }
    held
}

fn set_right(tid: i32, mut regs: Regs, home: Option<HomeStat>) -> Result<(), Errno> {
    match home {
        // The kernel has asked once more, because the name led to another file by then. The numbers of that answer are
        // not known here.
        None if restart::repeat_stat(&mut regs) => ptrace::set_regs(tid, &regs),
        // The call was no stat(2), or it has failed.
        _ if !restart::is_answered_stat(&regs) => match restart::hide_interrupt(&mut regs) {
            true => ptrace::set_regs(tid, &regs),
            false => Ok(()),
        },
        Some(home) if home.mode != 0 => write(tid, &regs, &home),
        _ => Ok(()),
    }
}

/// Writes home's numbers into the structure that the call has filled.
fn write(tid: i32, regs: &Regs, home: &HomeStat) -> Result<(), Errno> {
    let is_stream = matches!(home.mode & libc::S_IFMT, libc::S_IFIFO | libc::S_IFCHR | libc::S_IFSOCK);
    let pair = |(major, minor): (u32, u32)| u64::from(major) | u64::from(minor) << 32;
    // `struct stat` and `struct statx`, include/uapi.
    if regs.orig_rax() as i64 == libc::SYS_statx {
        let at = regs.r8();
        process_vm::write(tid, at + 32, &home.inode.to_le_bytes())?;
        process_vm::write(tid, at + 136, &pair(home.device).to_le_bytes())?;
        if is_stream {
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
    if is_stream {
        process_vm::write(tid, at + 24, &home.mode.to_le_bytes())?;
        let stands_for = libc::makedev(home.stands_for.0, home.stands_for.1);
        process_vm::write(tid, at + 40, &stands_for.to_le_bytes())?;
    }
    Ok(())
}

impl HostView {
    /// Removes the numbers that home has appended to its answer. The answer goes to the kernel when the thread is held.
    pub(super) fn answer_stat(&self, stat: &Stat, header: &OutHeader, body: &[u8]) -> io::Result<()> {
        let (frame, home) = match HomeStat::split_off(body) {
            Ok((reply, home)) if header.error == 0 => {
                let mut frame = vec![0; abi::OUT_HEADER];
                frame.extend_from_slice(reply);
                abi::put_header(&mut frame, header.unique, 0);
                (frame, Some(home))
            }
            _ => {
                let is_errno = body.is_empty() && (-511..0).contains(&header.error);
                let error = if is_errno { header.error } else { -libc::EIO };
                (abi::bare_reply(header.unique, error).to_vec(), None)
            }
        };
        stat.answered(frame, home).map_or(Ok(()), |frame| self.write(&frame))
    }

    /// Completes a stat(2): holds the thread at the end of the call, and corrects the result there. `could_know`: a board could
    /// have answered the call.
    pub(super) fn see_to(&self, tid: i32, stat: &Stat, could_know: bool) {
        // The kernel asks the same for itself in other calls. In getdents(2) a further request follows, for which no
        // reader may be free. In execve(2) the thread cannot be seized before it has the answer (`cred_guard_mutex`,
        // fs/exec.c).
        let is_stat =
            || linux::proc::call_of_asker(tid).is_some_and(|(number, _)| restart::STATS.contains(&number));
        if !self.hooks.may_remember() {
            return self.let_have(stat);
        }
        // On its way out, the thread may make further requests.
        let behind = self.beside_readers(|is_served| {
            let is_held = is_served && is_stat() && self.hold_for(tid, stat);
            self.let_have(stat);
            is_held.then(|| stat.complete(tid))?
        });
        if let Some(behind) = behind.filter(|&behind| could_know && self.boards.count(behind)) {
            self.hooks.wants_board(tid, behind);
        }
    }

    /// Notes that the thread may have its answer, and writes the answer if it has come.
    pub(super) fn let_have(&self, stat: &Stat) {
        if let Some(answer) = stat.ready()
            && let Err(error) = self.write(&answer)
        {
            tracing::error!(%error, "an answer to the kernel was refused");
        }
    }

    /// Makes the thread stop at the end of its call. `false`: it will be stopped by others, or cannot be.
    pub(super) fn hold_for(&self, tid: i32, stat: &Stat) -> bool {
        self.hold_thread(tid, stat, false)
    }

    /// [`HostView::hold_for`] for a call that may have a lock of the kernel's, as on a folder. It does not wait until a freeze comes to its
    /// thread: the freeze stops one process after the other, and cannot stop one that waits for that lock.
    pub(super) fn hold_with_locks(&self, tid: i32, stat: &Stat) -> bool {
        self.hold_thread(tid, stat, true)
    }

    fn hold_thread(&self, tid: i32, stat: &Stat, has_locks: bool) -> bool {
        let (begun, mut refusals) = (Instant::now(), 0);
        let pause = || {
            // Another reader has to bring the kernel's notice of the interrupt.
            self.attention.call_back();
            thread::sleep(LOOK_AGAIN);
        };
        while !self.stopping.load(Ordering::SeqCst) {
            match self.hooks.may_hold(tid) {
                Hold::Yes if hold(tid) => return true,
                Hold::Later if has_locks && hold(tid) => return true,
                Hold::Yes if is_own_thread(tid) => return false,
                // Copying memory takes short freezes, of which the hooks know nothing.
                Hold::Yes if is_traced_here(tid) && begun.elapsed() < INTERRUPTED_WITHIN => {
                    match stat.is_stopped_by_others(tid) {
                        true => return false,
                        false => pause(),
                    }
                }
                // The tracer may just have gone.
                Hold::Yes if refusals < REFUSALS && thread_goes_on(tid) => refusals += 1,
                Hold::Later if !stat.is_stopped_by_others(tid) => pause(),
                Hold::Yes | Hold::Later | Hold::No => return false,
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_waits_until_the_thread_is_held() {
        let early = Stat::default();
        assert_eq!(early.answered(vec![1], None), None);
        assert_eq!(early.ready(), Some(vec![1]));
        assert_eq!(early.ready(), None);
        let late = Stat::default();
        assert_eq!(late.ready(), None);
        assert_eq!(late.answered(vec![2], None), Some(vec![2]));
    }
}
