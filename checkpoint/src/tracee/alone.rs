//! Lets one thread of a frozen process run its own code, while the others stand.
//!
//! The running thread may need a lock that a standing one holds, such as that of `malloc`. When it has waited for a while, the
//! others run for a moment. They make no system call meanwhile that another process could notice, so the process still counts as
//! frozen: it makes no thread or child, and writes no file.

use super::tasks::{self, backoff::Backoff};
use super::{STOP_LIMIT, Thread, Tracee, TraceeError, failed, restart};
use linux::ptrace::{self, Regs, Stop, SyscallSide};
use std::time::{Duration, Instant};

/// How long the running thread waits for a futex before the others run.
const STUCK_AFTER: Duration = Duration::from_millis(50);
/// How long the others run then.
const TURN: Duration = Duration::from_millis(2);
/// The calls that they may make, which concern only the process' own memory.
const PRIVATE_CALLS: [libc::c_long; 7] = [
    libc::SYS_futex,
    libc::SYS_brk,
    libc::SYS_mmap,
    libc::SYS_munmap,
    libc::SYS_mremap,
    libc::SYS_mprotect,
    libc::SYS_madvise,
];
/// Length of the instruction `syscall`, bytes.
const SYSCALL_LENGTH: u64 = 2;

/// A system call's number and arguments.
pub type SystemCall = (libc::c_long, [u64; 6]);

/// Follows a thread that runs alone.
pub trait Observer {
    /// Whether the thread has done what it was to do.
    fn is_done(&mut self) -> bool;

    /// Called when the thread enters a system call. Returns another one that is made in its place. If the tracer dies, the thread
    /// still gets the result of that one.
    fn replace(&mut self, call: SystemCall) -> Option<SystemCall>;
}

impl Tracee {
    /// Lets the thread with this TID run until the observer is done. It is frozen again afterwards. All threads must be as they were
    /// found, or have settled; a stub is removed.
    pub fn run_alone(&mut self, tid: i32, observer: &mut dyn Observer) -> Result<(), TraceeError> {
        let runner = self.index_of(tid).ok_or(TraceeError::Died { tid })?;
        if !self.settled {
            self.stand_with_own_registers()?;
        }
        let mask = ptrace::sigmask(tid).map_err(failed("reading the signal mask", tid))?;
        tasks::block_all(tid)?;
        // The program's own code runs, so its filters must act.
        ptrace::set_options(tid, self.options).map_err(failed("PTRACE_SETOPTIONS", tid))?;
        self.follow(runner, observer)?;
        ptrace::set_sigmask(tid, mask).map_err(failed("setting the signal mask", tid))?;
        self.find_again(runner)?;
        self.maps = Some(self.maps_as_told()?);
        Ok(())
    }

    /// Does what [`Tracee::thaw`] does, but leaves the threads stopped.
    fn stand_with_own_registers(&mut self) -> Result<(), TraceeError> {
        self.give_registers_back()?;
        for thread in &mut self.threads {
            (thread.masked, thread.touched, thread.amended) = (false, false, false);
            thread.at_event_stop = true;
        }
        Ok(())
    }

    /// Reads the state of a thread that has run, and stands at an event stop.
    fn find_again(&mut self, i: usize) -> Result<(), TraceeError> {
        let tid = self.tid(i);
        tasks::set_options(tid, self.options)?;
        self.threads[i] = Thread::read(&self.mem, tid)?;
        self.threads[i].give_back()
    }

    fn follow(&mut self, runner: usize, observer: &mut dyn Observer) -> Result<(), TraceeError> {
        let tid = self.tid(runner);
        // The registers at the entry of a call that was replaced.
        let mut replaced: Option<Regs> = None;
        let (mut backoff, mut in_futex_since) = (Backoff::default(), None::<Instant>);
        go_on(tid, 0)?;
        while replaced.is_some() || !observer.is_done() {
            let Some(stop) = ptrace::wait_own(tid, false).map_err(failed("waitpid", tid))? else {
                if in_futex_since.is_some_and(|since| since.elapsed() > STUCK_AFTER) {
                    self.give_others_a_turn(runner)?;
                    in_futex_since = Some(Instant::now());
                }
                backoff.pause();
                continue;
            };
            (backoff, in_futex_since) = (Backoff::default(), None);
            if let Some(entry) = self.entry_at(tid, stop)? {
                let call = call_in(&entry);
                in_futex_since = (call.0 == libc::SYS_futex).then(Instant::now);
                if let Some(other) = observer.replace(call) {
                    set_regs(tid, &with_call(entry, other))?;
                    replaced = Some(entry);
                }
            } else if let Some(mut entry) = replaced.take_if(|_| stop == Stop::Syscall) {
                entry.set_rax(ptrace::regs(tid).map_err(failed("reading registers", tid))?.rax());
                set_regs(tid, &entry)?;
            }
            go_on(tid, signal_to_deliver(stop))?;
        }
        self.stop_running(tid)
    }

    /// The registers of a thread, if this stop is the entry of a system call.
    fn entry_at(&mut self, tid: i32, stop: Stop) -> Result<Option<Regs>, TraceeError> {
        match stop {
            Stop::Gone(_) => Err(TraceeError::Died { tid }),
            Stop::Signal(signal) => {
                self.stop_owed |= i32::from(signal) == libc::SIGSTOP;
                Ok(None)
            }
            Stop::Syscall if ptrace::syscall_side(tid) == Ok(SyscallSide::Entry) => {
                ptrace::regs(tid).map(Some).map_err(failed("reading registers", tid))
            }
            _ => Ok(None),
        }
    }

    /// Takes a running thread to an event stop. A call that it is about to enter is put off until it runs again.
    fn stop_running(&mut self, tid: i32) -> Result<(), TraceeError> {
        ptrace::interrupt(tid).map_err(failed("PTRACE_INTERRUPT", tid))?;
        let (deadline, mut backoff) = (Instant::now() + STOP_LIMIT, Backoff::default());
        while Instant::now() < deadline {
            match ptrace::wait_own(tid, false).map_err(failed("waitpid", tid))? {
                None => backoff.pause(),
                Some(Stop::Event | Stop::Group(_)) => return Ok(()),
                Some(stop) => return self.stop_from(tid, stop),
            }
        }
        tasks::must_stop(tid, deadline).map(drop)
    }

    /// Like [`Tracee::stop_running`], for a thread that stands at another kind of stop.
    fn stop_from(&mut self, tid: i32, stop: Stop) -> Result<(), TraceeError> {
        if let Some(mut entry) = self.entry_at(tid, stop)? {
            // The kernel skips a call with the number -1, which a filter need not allow.
            tasks::set_options(tid, self.options)?;
            entry.set_rax(entry.orig_rax());
            entry.set_orig_rax(u64::MAX);
            entry.set_rip(entry.rip() - SYSCALL_LENGTH);
            set_regs(tid, &entry)?;
        }
        tasks::resume(tid, signal_to_deliver(stop))?;
        tasks::must_stop(tid, Instant::now() + STOP_LIMIT).map(drop)
    }

    /// Lets each thread that can hold a lock of the process run up to its next system call that is not private.
    fn give_others_a_turn(&mut self, runner: usize) -> Result<(), TraceeError> {
        for i in usize::from(self.leaves)..self.threads.len() {
            let tid = self.tid(i);
            let may_hold_lock = |regs: Regs| !restart::is_interrupted(&regs) || is_awake_in_futex(tid, &regs);
            if i != runner && ptrace::regs(tid).is_ok_and(may_hold_lock) {
                let mask = ptrace::sigmask(tid).map_err(failed("reading the signal mask", tid))?;
                tasks::block_all(tid)?;
                ptrace::set_options(tid, self.options).map_err(failed("PTRACE_SETOPTIONS", tid))?;
                self.take_turn(tid)?;
                ptrace::set_sigmask(tid, mask).map_err(failed("setting the signal mask", tid))?;
                self.find_again(i)?;
            }
        }
        Ok(())
    }

    fn take_turn(&mut self, tid: i32) -> Result<(), TraceeError> {
        let (deadline, mut backoff) = (Instant::now() + TURN, Backoff::default());
        go_on(tid, 0)?;
        while Instant::now() < deadline {
            let Some(stop) = ptrace::wait_own(tid, false).map_err(failed("waitpid", tid))? else {
                backoff.pause();
                continue;
            };
            if self.entry_at(tid, stop)?.is_some_and(|entry| !PRIVATE_CALLS.contains(&call_in(&entry).0)) {
                return self.stop_from(tid, stop);
            }
            go_on(tid, signal_to_deliver(stop))?;
        }
        self.stop_running(tid)
    }
}

/// Whether a thread was waiting for a futex whose value has changed since, so that it will not go back to sleep.
fn is_awake_in_futex(tid: i32, regs: &Regs) -> bool {
    let mut value = [0; 4];
    regs.orig_rax() == libc::SYS_futex as u64
        && linux::process_vm::read(tid, regs.rdi(), &mut value).is_ok()
        && u32::from_ne_bytes(value) != regs.rdx() as u32
}

/// All signals are blocked, so one that comes is a fault of the thread itself, or SIGSTOP. That one is sent again later.
fn signal_to_deliver(stop: Stop) -> u8 {
    match stop {
        Stop::Signal(signal) if i32::from(signal) != libc::SIGSTOP => signal,
        _ => 0,
    }
}

fn go_on(tid: i32, signal: u8) -> Result<(), TraceeError> {
    ptrace::cont_to_syscall(tid, signal).map_err(failed("PTRACE_SYSCALL", tid))
}

fn set_regs(tid: i32, regs: &Regs) -> Result<(), TraceeError> {
    ptrace::set_regs(tid, regs).map_err(failed("setting registers", tid))
}

fn call_in(regs: &Regs) -> SystemCall {
    (regs.orig_rax() as libc::c_long, [regs.rdi(), regs.rsi(), regs.rdx(), regs.r10(), regs.r8(), regs.r9()])
}

/// The registers at the entry of a system call, with another call.
fn with_call(entry: Regs, (number, arguments): SystemCall) -> Regs {
    let mut regs = entry;
    super::set_call(&mut regs, entry.rip(), number, arguments);
    regs.set_orig_rax(number as u64);
    regs
}
