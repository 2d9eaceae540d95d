//! Stopping, reading and letting go of single tasks.

pub(crate) mod backoff;
pub(crate) mod cpus;
pub(super) mod pause;
pub(super) mod same_cpu;
pub(super) mod seizing;
mod state;
pub(super) mod transfers;

use super::{ALL_SIGNALS, Seizing, TraceeError, failed, restart};
use backoff::Backoff;
use linux::bpf::threads;
use linux::proc::status::Status;
use linux::ptrace::{self, Stop};
use nix::errno::Errno;
pub use state::{
    cannot_be_woken, goes_on, io_error, is_in_exec, is_overdue, is_zombie, leader_of, list, open_mem,
    read_thread, state_of, thread_goes_on,
};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

/// Most stops of a task on the way to its event stop.
const MAX_STOPS: usize = 1000;
/// How much longer than others a task may take to stop if a signal can wake it.
const SLEEP_LIMIT: Duration = Duration::from_secs(20);
/// Pauses between two looks whether a task that does not stop has ended.
const LOOK_EVERY: u32 = 64;
/// How long a task that is to be let go may take to stop.
const LET_GO_LIMIT: Duration = Duration::from_millis(200);
/// How long to wait for the ends of threads whose leader has ended.
const ENDS_LIMIT: Duration = Duration::from_secs(1);

/// Threads of a process that are not seized yet. `complete` means that all seized threads stand still. Then their
/// number tells whether there are others, and nothing is looked up in `/proc` that the kernel would have to forget
/// when the threads end.
pub fn unseized(pid: i32, seized: &BTreeSet<i32>, complete: bool) -> Result<Vec<i32>, TraceeError> {
    let all = match seized.is_empty() {
        // If a thread ends meanwhile, others may be missing. They are found the next time.
        true => threads::of_many(pid).map(|all| all.iter().map(|thread| thread.tid).collect()),
        false if complete && linux::proc::thread_count(pid) == seized.len() => return Ok(Vec::new()),
        false => None,
    };
    let all = all.map_or_else(|| list(pid), Ok)?;
    Ok(all.into_iter().filter(|tid| !seized.contains(tid)).collect())
}

/// The tracer of a task; 0 if there is none.
fn tracer_of(tid: i32) -> Result<i32, TraceeError> {
    let status = Status::read(tid).map_err(|e| io_error("reading status", tid, &e))?;
    Ok(status.decimal("TracerPid").unwrap_or(0) as i32)
}

/// A step by which a tracer brings a thread to its stop.
#[derive(Debug, Clone, Copy)]
pub enum Turn {
    /// The thread has been interrupted, and stops before it runs its program again.
    Stops(i32),
    /// An interrupted thread has not stopped yet, and is in a wait that no signal ends. This is told again and again.
    Stalls,
    /// The thread is about to run on for a moment, in which it may make calls.
    Runs(i32),
    /// The stop has failed, and all threads are about to run on.
    GivesUp,
}

/// The result of an attempt to seize a task.
pub enum Seized {
    Yes,
    /// The task is gone.
    Gone,
    /// The task has ended, and has not been waited for.
    Ended,
}

/// Seizes a thread of a process, even one that a failed freeze has left traced by this very thread. If another thread
/// of this program traces it, the call asks for it and waits. The thread may need others to stop first, so
/// `interrupt_others` is called before.
pub fn seize(
    pid: i32,
    tid: i32,
    seizing: &Seizing,
    interrupt_others: &mut dyn FnMut() -> Result<(), TraceeError>,
) -> Result<Seized, TraceeError> {
    /// Most refusals of a thread that nobody traces. Either it was let go just now, or tracing is not allowed.
    const MOST_REFUSALS: usize = 40;
    LATE.with_borrow_mut(|late| {
        late.remove(&tid);
        late.iter_mut().filter(|(_, leader)| **leader == tid).for_each(|(other, leader)| *leader = *other);
    });
    let deadline = Instant::now() + super::STOP_LIMIT;
    let mut refusals = 0;
    loop {
        match seize_now(pid, tid) {
            Err(TraceeError::Traced { tracer, .. }) if is_ours(tracer) && Instant::now() < deadline => {
                interrupt_others()?;
                seizing.wait_for(Some(tid));
            }
            // The process executes a program.
            Err(TraceeError::Kernel { errno: Errno::EAGAIN, .. })
                if Instant::now() < deadline + SLEEP_LIMIT =>
            {
                take_ends_beside(tid)
            }
            // The tracer has let go just now. If it was a thread of ours, it may have ended already.
            Err(TraceeError::Traced { tracer, .. })
                if tracer_of(tid).ok() != Some(tracer) && Instant::now() < deadline => {}
            Err(TraceeError::Kernel { errno: Errno::EPERM, .. }) if refusals < MOST_REFUSALS => refusals += 1,
            result => {
                seizing.wait_for(None);
                return result;
            }
        }
        std::thread::sleep(Duration::from_micros(50));
    }
}

/// Whether a task is a thread of this process.
fn is_ours(tid: i32) -> bool {
    std::path::Path::new(&format!("/proc/self/task/{tid}")).exists()
}

fn seize_now(pid: i32, tid: i32) -> Result<Seized, TraceeError> {
    let tried = super::Reserved::unless(tid, || ptrace::try_seize(tid, ptrace::O_TRACESYSGOOD));
    let errno = match tried.map_err(|tracer| TraceeError::Traced { pid, tracer })? {
        Ok(()) => return Ok(Seized::Yes),
        Err(Errno::ESRCH) => return Ok(Seized::Gone),
        Err(Errno::EAGAIN) => return Err(TraceeError::kernel("PTRACE_SEIZE", tid, Errno::EAGAIN)),
        // A leader that has ended stays until the other threads have ended (EPERM, ptrace(2)).
        Err(_) if is_zombie(tid) => return Ok(Seized::Ended),
        Err(errno) => errno,
    };
    match tracer_of(tid) {
        Ok(tracer) if tracer == nix::unistd::gettid().as_raw() => stop_again(tid).map(|()| Seized::Yes),
        Ok(0) => Err(TraceeError::kernel("PTRACE_SEIZE", tid, errno)),
        Ok(tracer) => Err(TraceeError::Traced { pid, tracer }),
        Err(TraceeError::Died { .. }) if tid != pid => Ok(Seized::Gone),
        Err(error) => Err(error),
    }
}

/// Makes a task that this thread traces report a stop again, in which it may stand already: the task goes on to its
/// next stop.
fn stop_again(tid: i32) -> Result<(), TraceeError> {
    ptrace::interrupt(tid).map_err(failed("PTRACE_INTERRUPT", tid))?;
    // A report that is due is taken. If it is a signal for the task, the task gets it.
    let signal = match ptrace::wait_own(tid, false).map_err(failed("waitpid", tid))? {
        Some(Stop::Signal(signal)) => signal,
        _ => 0,
    };
    match deliver(tid, signal) {
        // The task goes on, or runs already.
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(errno) => Err(TraceeError::kernel("PTRACE_CONT", tid, errno)),
    }
}

/// Waits until an interrupted task has stopped. `Ok(None)` if it has ended. The inner value is the signal of a group
/// stop, if it is in one.
pub fn wait_for_stop(tid: i32, deadline: Instant) -> Result<Option<Option<u8>>, TraceeError> {
    wait_for_stop_telling(tid, deadline, &mut |_| {})
}

/// Like [`wait_for_stop`], but the end of the task is an error.
pub fn must_stop(tid: i32, deadline: Instant) -> Result<Option<u8>, TraceeError> {
    wait_for_stop(tid, deadline)?.ok_or(TraceeError::Died { tid })
}

/// Like [`wait_for_stop`], and tells of each [`Turn::Stalls`].
pub fn wait_for_stop_telling(
    tid: i32,
    deadline: Instant,
    tell: &mut dyn FnMut(Turn),
) -> Result<Option<Option<u8>>, TraceeError> {
    let began = Instant::now();
    let (mut backoff, mut looks) = (Backoff::default(), 0u32);
    for _ in 0..MAX_STOPS {
        let stop = loop {
            // This comes first, so that a stop in between is not missed.
            let is_late = Instant::now() > deadline && !may_stop_yet(tid, deadline);
            match ptrace::wait_own(tid, false) {
                Ok(Some(stop)) => break stop,
                Ok(None) if is_late => return Err(wont_stop(tid, began.elapsed())),
                Ok(None) => {
                    looks = looks.wrapping_add(1);
                    if looks % LOOK_EVERY == 0 {
                        if is_zombie(tid) && list(tid).is_ok_and(|tids| tids.len() > 1) {
                            // Nothing more is reported of a leader whose other threads live on.
                            return Ok(None);
                        }
                        see_through_exec(tid);
                        cannot_be_woken(tid).then(|| tell(Turn::Stalls));
                    }
                    backoff.pause();
                }
                // An execve(2) has ended the task, or has given it the leader's number.
                Err(Errno::ECHILD) => return Ok(None),
                Err(errno) => return Err(TraceeError::kernel("waitpid", tid, errno)),
            }
        };
        match stop {
            Stop::Event => return Ok(Some(None)),
            Stop::Group(signal) => return Ok(Some(Some(signal))),
            Stop::Gone(_) => return Ok(None),
            // The signal was on its way when the task was interrupted. It is delivered, and the event stop follows
            // before the program runs again.
            Stop::Signal(signal) => resume(tid, signal)?,
            Stop::Syscall | Stop::Clone | Stop::Ending => resume(tid, 0)?,
        }
    }
    Err(wont_stop(tid, began.elapsed()))
}

/// Helps an interrupted task to its stop, in case it executes a program beside other threads.
fn see_through_exec(tid: i32) {
    if cannot_be_woken(tid) && is_in_exec(tid) {
        take_ends_beside(tid);
    }
    // Kernels since 2026 drop its interrupt then (`zap_other_threads`, kernel/signal.c). An error: it has ended.
    if ptrace::sigmask(tid).is_err() {
        let _ = ptrace::interrupt(tid);
    }
}

/// Lets a task run on to its event stop. Any stop takes the place of the one that was asked for (ptrace_stop() in
/// kernel/signal.c clears JOBCTL_TRAP_STOP), so it is asked for again. Otherwise, signals that come fast enough would
/// put it off for ever.
pub fn resume(tid: i32, signal: u8) -> Result<(), TraceeError> {
    ptrace::interrupt(tid).map_err(failed("PTRACE_INTERRUPT", tid))?;
    deliver(tid, signal).map_err(failed("PTRACE_CONT", tid))
}

/// Lets a task go on with a signal, or with none (0). The frame of a handler takes the result of the task's call with it, and
/// no later stop could amend that.
fn deliver(tid: i32, signal: u8) -> Result<(), Errno> {
    if signal != 0 {
        amend_result(tid);
    }
    ptrace::cont(tid, signal)
}

/// Has a task that stands repeat its call, if the program must not see the result.
fn amend_result(tid: i32) {
    if let Ok(mut regs) = ptrace::regs(tid)
        && (restart::hide_interrupt(&mut regs) || restart::repeat_stat(&mut regs))
    {
        // An error means that the task has been killed.
        let _ = ptrace::set_regs(tid, &regs);
    }
}

/// Waits a moment for the end of a leader. A leader that is stopped is not waited for, as it does not end before it
/// goes on.
pub fn await_zombie(tid: i32) {
    let deadline = Instant::now() + ENDS_LIMIT;
    while matches!(state_of(tid), Some('R' | 'S' | 'D')) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_micros(50));
    }
}

/// Waits a moment for the ends of traced threads. Threads that do not end are left as they are.
pub fn await_ends(tids: &BTreeSet<i32>) {
    let deadline = Instant::now() + ENDS_LIMIT;
    // The leader comes last.
    let group = |&tid: &i32| {
        list(tid).is_ok() && Status::read(tid).is_ok_and(|status| status.decimal("Tgid") == Some(tid as u64))
    };
    let (leaders, others): (Vec<i32>, Vec<i32>) = tids.iter().copied().partition(group);
    for tid in others.into_iter().chain(leaders) {
        while !matches!(ptrace::wait_own(tid, false), Ok(Some(Stop::Gone(_))) | Err(_)) {
            if Instant::now() > deadline {
                return;
            }
            std::thread::sleep(Duration::from_micros(50));
        }
    }
}

/// Whether a task that has not stopped in time gets more time. It is interrupted once more, which changes nothing if the first
/// interrupt has reached it.
fn may_stop_yet(tid: i32, deadline: Instant) -> bool {
    let may = !cannot_be_woken(tid) && !is_overdue(tid, deadline + SLEEP_LIMIT);
    may && (ptrace::sigmask(tid).is_ok() || ptrace::interrupt(tid).is_ok())
}

/// The error for a task that has not stopped after `waited`.
fn wont_stop(tid: i32, waited: Duration) -> TraceeError {
    let doing = if linux::proc::is_in_vfork(tid) {
        "in vfork(2), until its child runs another program or ends".into()
    } else {
        let place = fs::read_to_string(format!("/proc/{tid}/wchan")).unwrap_or_default();
        match state_of(tid).unwrap_or('?') {
            'D' => format!("in an uninterruptible wait ({place})"),
            state => format!("in state {state} ({place})"),
        }
    };
    TraceeError::WontStop { tid, millis: waited.as_millis() as u64, doing }
}

pub fn block_all(tid: i32) -> Result<(), TraceeError> {
    ptrace::set_sigmask(tid, ALL_SIGNALS).map_err(failed("setting the signal mask", tid))
}

pub fn set_options(tid: i32, options: u64) -> Result<(), TraceeError> {
    // The task's own filters must not act on injected calls. Suspending them is not allowed everywhere.
    ptrace::set_options(tid, options | ptrace::O_SUSPEND_SECCOMP)
        .or_else(|_| ptrace::set_options(tid, options))
        .map_err(failed("PTRACE_SETOPTIONS", tid))
}

/// Lets go of a task that stands. If it runs after all, it is stopped first. A task of a firm pause goes back to that.
pub fn detach(tid: i32) -> Result<(), TraceeError> {
    if FIRM.with_borrow(|firm| firm.contains(&tid)) {
        return stop_again(tid);
    }
    match ptrace::detach(tid, 0) {
        Err(Errno::ESRCH) if pass_end_on(tid) => {}
        Err(Errno::ESRCH) => let_go(tid),
        detached => detached.map_err(failed("PTRACE_DETACH", tid))?,
    }
    Ok(())
}

thread_local! {
    /// The threads of a firm pause, which stay in it when a freeze is done with them.
    static FIRM: RefCell<BTreeSet<i32>> = const { RefCell::new(BTreeSet::new()) };
    /// Tasks that this thread was to let go, and that had not stopped by then, each with the number that it would have after an execve(2).
    static LATE: RefCell<BTreeMap<i32, i32>> = const { RefCell::new(BTreeMap::new()) };
}

/// Lets go of a traced task that may run. Only a task that stands can be let go, so it is asked to stop, and given a
/// moment for that. A task that waits for longer stays traced until [`let_late_go`], or the next freeze ([`seize`]).
pub fn let_go(tid: i32) {
    let_all_go(tid, BTreeSet::new());
}

/// Like [`let_go`], for threads of a process and its leader. They may wait for each other, and execve(2) gives one the leader's number.
pub fn let_all_go(leader: i32, mut tids: BTreeSet<i32>) {
    let deadline = Instant::now() + LET_GO_LIMIT;
    tids.remove(&leader);
    loop {
        tids.retain(|&tid| !let_go_now(tid));
        if let_go_now(leader) && tids.is_empty() {
            return;
        }
        if Instant::now() >= deadline {
            return LATE.with_borrow_mut(|late| {
                late.extend(tids.into_iter().chain([leader]).map(|tid| (tid, leader)))
            });
        }
        std::thread::sleep(Duration::from_micros(100));
    }
}

/// Has a task leave its call and stop, without waiting for that. [`let_late_go`] lets it go on, unless a freeze has taken it over.
pub fn stop_soon(tid: i32) {
    let (leader, _seizing) = (leader_of(tid), Seizing::begin());
    if ptrace::try_seize(tid, ptrace::O_TRACESYSGOOD).is_ok() {
        // An error: the task has been killed.
        let _ = ptrace::interrupt(tid);
        LATE.with_borrow_mut(|late| late.insert(tid, leader));
    }
}

/// Lets go of the tasks that have stopped only after this thread had given them up. A tracer that lives on after a
/// failed freeze must call this again and again.
pub fn let_late_go() {
    LATE.with_borrow_mut(|late| late.retain(|&tid, &mut leader| !(let_go_now(tid) && let_go_now(leader))));
}

/// Lets go of a task if it stands, and hides the stop from its call. Returns whether the task is not traced any more.
fn let_go_now(tid: i32) -> bool {
    // ESRCH means that the task has ended, or is not traced by this thread.
    if ptrace::interrupt(tid).is_err() {
        return true;
    }
    // The report of a stop may have been taken already, so the registers tell whether the task stands.
    let stands = ptrace::regs(tid).is_ok();
    let signal = match ptrace::wait_own(tid, false) {
        Ok(Some(Stop::Gone(_))) | Err(_) => return true,
        Ok(Some(Stop::Signal(signal))) => signal,
        Ok(Some(Stop::Ending)) => return ptrace::cont(tid, 0).is_err(),
        Ok(None) if !stands => return false,
        Ok(_) => 0,
    };
    if signal == 0 {
        transfers::finish(tid);
    }
    amend_result(tid);
    ptrace::detach(tid, signal).is_ok()
}

/// Lets the parent of a killed process hear of its end. Returns `false`, and does nothing, if the process goes on.
///
/// The end of a process that takes long to give its memory back is left to [`let_late_go`].
pub(crate) fn pass_end_on(pid: i32) -> bool {
    if goes_on(pid) {
        return false;
    }
    // The leader's end is reported last, and `pid` may be another thread.
    let leader = leader_of(pid);
    let others = list(pid).into_iter().flatten().filter(|&tid| tid != leader);
    others.chain([leader]).filter(|&tid| !thread_goes_on(tid)).for_each(let_go);
    true
}

/// Takes the ends of the traced threads beside this one, for which an execve(2) of their process waits (`de_thread`, fs/exec.c).
pub fn take_ends_beside(tid: i32) {
    let leader = leader_of(tid);
    let others = list(leader).into_iter().flatten().filter(|&other| other != leader);
    others.filter(|&other| is_zombie(other)).for_each(|other| _ = ptrace::wait_own(other, false));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command, Stdio};

    /// Starts a program of Perl, and seizes it when it waits in the call with this number.
    fn seized_in(program: &str, call: i64) -> (Child, i32) {
        let mut perl = Command::new("perl");
        let child =
            perl.args(["-e", program]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("perl");
        let pid = child.id() as i32;
        while linux::proc::call_of(pid).is_none_or(|(number, _)| number != call) {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(matches!(seize(pid, pid, &Seizing::begin(), &mut || Ok(())), Ok(Seized::Yes)));
        (child, pid)
    }

    #[test]
    fn a_task_that_is_given_up_does_not_see_the_stop() {
        // The program waits for SIGUSR1 by rt_sigtimedwait(2), which a stop ends with EINTR.
        let program = "$set = pack 'Q', 512; syscall 14, 0, $set, 0, 8; print syscall 128, $set, 0, 0, 8";
        let (child, pid) = seized_in(program, libc::SYS_rt_sigtimedwait);
        let_go(pid);
        while tracer_of(pid).is_ok_and(|tracer| tracer != 0) {
            let_late_go();
        }
        linux::wait::kill(pid, libc::SIGUSR1).expect("it lives");
        assert_eq!(child.wait_with_output().expect("it ends").stdout, b"10");
    }

    #[test]
    fn a_refused_call_is_repeated_although_a_signal_comes_before_the_freeze() {
        let program = "$SIG{USR1} = sub { print 'signal ' }; $to = pack 'PQ', $_ = ' ', 1; $n = syscall 19, 0, $to, 1; print $n";
        let (child, pid) = seized_in(program, libc::SYS_readv);
        linux::wait::kill(pid, libc::SIGUSR1).expect("it lives");
        let mut regs = std::iter::repeat_with(|| ptrace::regs(pid)).find_map(Result::ok).expect("it stands");
        // This is how home's file system ends a call that is to be made again.
        regs.set_rax(-libc::ENOMEM as u64);
        ptrace::set_regs(pid, &regs).and_then(|()| ptrace::interrupt(pid)).expect("it stands");
        wait_for_stop(pid, Instant::now() + SLEEP_LIMIT).and_then(|_| detach(pid)).expect("it stops");
        assert_eq!(String::from_utf8_lossy(&child.wait_with_output().expect("it ends").stdout), "signal 0");
    }

    #[test]
    fn a_task_that_stops_late_is_let_go_then() {
        // With CLONE_VFORK, the parent cannot stop before its child has ended.
        let program = "if (syscall 56, 0x4011, 0, 0, 0, 0) { print 'went on' } else { <STDIN> }";
        let (mut child, pid) = seized_in(program, libc::SYS_clone);
        let_go(pid);
        assert!(tracer_of(pid).is_ok_and(|tracer| tracer != 0));
        drop(child.stdin.take());
        while LATE.with_borrow(|late| !late.is_empty()) {
            let_late_go();
        }
        assert_eq!(child.wait_with_output().expect("it ends").stdout, b"went on");
    }
}
