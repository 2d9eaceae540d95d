//! A frozen process: every thread in a ptrace stop, owned by one OS thread.
//!
//! ```mermaid
//! stateDiagram-v2
//!   [*] --> Running
//!   Running --> Frozen: freeze
//!   Frozen --> Frozen: install_stub, syscall, batch, remove_stub
//!   Frozen --> Running: thaw (as found) or release (as set)
//!   Frozen --> Parked: deputy::park
//!   Parked --> Frozen: freeze, with the stub found again
//! ```
//!
//! A `Tracee` is not `Send`: the kernel accepts ptrace requests only from the thread that seized. Dropping a tracee
//! without `thaw` or `release` gives the process its registers back as well as it can.
//!
//! `PTRACE_O_EXITKILL` is never set on a user's process, which must not die with its tracer. Only a process that is
//! being rebuilt, or a deputy that executes a program, has it ([`Tracee::end_with_tracer`]): half of a program must not be left.

pub mod aio;
mod alone;
mod batch;
mod error;
pub mod fds;
mod freeze;
mod inject;
mod install;
mod killed;
mod new_children;
mod new_threads;
mod one_thread;
mod patching;
mod pid_choice;
pub mod restart;
pub mod siginfo;
mod stops;
mod tasks;
mod vdso;

pub use alone::{Observer, SystemCall};
pub use batch::{Call, Jobs, Reply, must_each_of};
pub use error::TraceeError;
pub(crate) use freeze::await_program;
pub(crate) use inject::set_call;
pub use install::install_stubs;
pub use patching::{cpu_clocks, cpu_usage, renumbering, stat_cache};
pub(crate) use tasks::backoff;
pub use tasks::same_cpu::SameCpu;

pub use new_children::NewChild;
pub use new_threads::NewThread;
pub use one_thread::{Stopping, repeat_call, set_supervision};
pub use stops::is_continued;
pub use tasks::pause::Pause;
pub use tasks::seizing::{Reserved, Seizing, Yielding};
pub use tasks::{Turn, cannot_be_woken, goes_on, is_in_exec, let_late_go, stop_soon, thread_goes_on};
pub(crate) use tasks::{is_overdue, pass_end_on};

use crate::image::RseqImage;
use crate::patches::stub;
use error::failed;
use linux::ptrace::{self, Regs};
use std::collections::BTreeMap;
use std::fs::File;
use std::marker::PhantomData;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};
use tasks::transfers;

/// Bound on a process' threads.
pub const MAX_THREADS: usize = 16_384;
/// How long a thread may take to stop.
pub const STOP_LIMIT: Duration = Duration::from_secs(5);
/// All signals (the kernel takes KILL and STOP out by itself).
pub const ALL_SIGNALS: u64 = u64::MAX;
/// SIGKILL and SIGSTOP, which no mask has.
const UNBLOCKABLE: u64 = 1 << (libc::SIGKILL - 1) | 1 << (libc::SIGSTOP - 1);

/// The state in which a thread was found.
#[derive(Debug, Clone)]
pub struct ThreadState {
    /// Thread id.
    pub tid: i32,
    /// Registers as found at the stop (an rseq critical section already aborted).
    pub regs: Regs,
    /// Extended state; empty for a thread that was made by injection.
    pub xstate: Vec<u8>,
    /// Blocked signals.
    pub sigmask: u64,
    /// rseq registration.
    pub rseq: RseqImage,
}

struct Thread {
    found: ThreadState,
    /// The signal mask has been set to "all" for injection.
    masked: bool,
    /// The registers were changed since the stop.
    touched: bool,
    /// The thread stands at an event stop. From there, the kernel restarts the call that the registers were in when
    /// they are given back.
    at_event_stop: bool,
    /// The registers to give back differ from those at the stop, as an interrupt is hidden ([`restart`]).
    amended: bool,
    set_regs: Option<Regs>,
    set_xstate: Option<Vec<u8>>,
    set_sigmask: Option<u64>,
}

/// The memory of a process. Other threads than the one that traces the process may read it too.
pub struct Memory {
    pid: i32,
    mem: File,
}

impl Memory {
    /// The memory of a process that may be traced.
    pub fn of(pid: i32) -> Result<Memory, TraceeError> {
        Ok(Memory { pid, mem: tasks::open_mem(pid)? })
    }

    /// PID of the process.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Reads memory, unreadable pages too (`FOLL_FORCE`, fs/proc/base.c).
    pub fn read(&self, addr: u64, buf: &mut [u8]) -> Result<(), TraceeError> {
        self.mem.read_exact_at(buf, addr).map_err(|e| tasks::io_error("reading memory", self.pid, &e))
    }
}

/// A process with every thread in a ptrace stop.
pub struct Tracee {
    pid: i32,
    /// The PID if the leader has ended. `pid` is then the TID of another thread.
    leader: Option<i32>,
    /// The leader is to end when the process is let go.
    leaves: bool,
    threads: Vec<Thread>,
    /// This tracer may hold further threads of the process.
    is_part: bool,
    group_stop: Option<u8>,
    stub: Option<Stub>,
    /// A SIGSTOP came while system calls were injected. It cannot be blocked, so it is sent again later.
    stop_owed: bool,
    /// An earlier SIGSTOP of that kind is pending in an image. The process gets it only if it runs on here.
    stop_saved: bool,
    /// Options of every thread.
    options: u64,
    /// The process or thread that an injected call has made last.
    made: Option<i32>,
    pid_choice: pid_choice::PidChoice,
    mem: File,
    live: bool,
    /// The text of `maps` as it was right after the freeze, for the stub's place.
    maps: Option<Vec<u8>>,
    /// Everything that was set has been written into the threads.
    settled: bool,
    not_send: PhantomData<*const ()>,
}

#[derive(Debug, Clone, Copy)]
struct Stub {
    at: u64,
    len: u64,
    /// The site from which it is unmapped, if that is known.
    site: Option<inject::SyscallSite>,
}

impl Tracee {
    /// Freezes a process: no thread of it runs when this returns. Nothing in the process is changed, but that a thread may get
    /// a page of code to finish a transfer.
    ///
    /// The parent sees nothing. A stub left by an earlier tracer is found and used again.
    pub fn freeze(pid: i32) -> Result<Tracee, TraceeError> {
        Tracee::freeze_with(pid, &mut |_| {})
    }

    /// Like [`Tracee::freeze`], but tells `interrupted` of each [`Turn`]. Whoever
    /// holds a thread up in the kernel (a seccomp notification) can then let it go.
    pub fn freeze_with(pid: i32, interrupted: &mut dyn FnMut(Turn)) -> Result<Tracee, TraceeError> {
        Tracee::freeze_within(pid, STOP_LIMIT, interrupted)
    }

    /// A process of which nothing is known yet.
    fn of(pid: i32, mem: File) -> Tracee {
        Tracee {
            pid,
            leader: None,
            leaves: false,
            threads: Vec::new(),
            is_part: false,
            group_stop: None,
            stub: None,
            stop_owed: false,
            stop_saved: false,
            options: ptrace::O_TRACESYSGOOD,
            made: None,
            pid_choice: pid_choice::PidChoice::default(),
            mem,
            live: true,
            settled: false,
            maps: None,
            not_send: PhantomData,
        }
    }

    /// PID of the process; if its leader has ended, the TID of another thread ([`linux::proc::live_tid`]).
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// PID of the process, whether its leader lives or not.
    pub fn process(&self) -> i32 {
        self.leader.unwrap_or(self.pid)
    }

    /// Whether the leader has ended before the other threads.
    pub fn has_lost_its_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// Makes the leader, thread 0, end by exit(2) with this status when the process is let go. The other threads live
    /// on. The stub must have been removed.
    pub fn lose_leader(&mut self, status: i32) -> Result<(), TraceeError> {
        let at = self.syscall_site(&self.maps()?)?.at;
        let mut regs = self.threads[0].found.regs;
        regs.set_rip(at);
        regs.set_rax(libc::SYS_exit as u64);
        regs.set_orig_rax(u64::MAX);
        regs.set_rdi(libc::WEXITSTATUS(status) as u64);
        self.set_regs(0, regs);
        self.set_sigmask(0, ALL_SIGNALS);
        self.leaves = true;
        Ok(())
    }

    /// Number of threads.
    pub fn thread_count(&self) -> usize {
        self.threads.len()
    }

    /// TID of thread `i`; the leader is 0.
    pub fn tid(&self, i: usize) -> i32 {
        self.threads[i].found.tid
    }

    fn tids(&self) -> impl Iterator<Item = i32> {
        self.threads.iter().map(|thread| thread.found.tid)
    }

    /// The text of `maps` when the last thread stood still; `None` if there was a stub, or one has been made since.
    pub fn maps_at_freeze(&self) -> Option<&[u8]> {
        self.maps.as_deref()
    }

    /// Index of the thread with this TID.
    pub fn index_of(&self, tid: i32) -> Option<usize> {
        self.tids().position(|one| one == tid)
    }

    /// The signal of the group stop in which the process was found.
    pub fn group_stop(&self) -> Option<u8> {
        self.group_stop
    }

    /// The state in which thread `i` was found.
    pub fn original(&self, i: usize) -> &ThreadState {
        &self.threads[i].found
    }

    /// Repeats those calls that a supervisor had not heard of when the threads were stopped. `is_told` says by a
    /// thread and its call's number whether the supervisor is still to decide on the call.
    pub fn repeat_undecided(&mut self, is_told: impl Fn(i32, i64) -> bool) {
        for thread in &mut self.threads {
            let regs = &mut thread.found.regs;
            thread.amended |=
                is_told(thread.found.tid, regs.orig_rax() as i64) && restart::repeat_undecided(regs);
        }
    }

    /// Keeps system-call filters from acting on the threads while they are traced.
    pub fn suspend_filters(&self) -> Result<(), TraceeError> {
        let options = self.options | ptrace::O_SUSPEND_SECCOMP;
        let operation = "suspending system-call filters";
        self.tids().try_for_each(|tid| ptrace::set_options(tid, options).map_err(failed(operation, tid)))
    }

    /// Sets other registers for [`Tracee::thaw`] than those found.
    pub fn amend(&mut self, i: usize, regs: Regs) {
        self.threads[i].found.regs = regs;
        self.threads[i].amended = true;
    }

    /// Sets the registers for [`Tracee::release`].
    pub fn set_regs(&mut self, i: usize, regs: Regs) {
        self.threads[i].set_regs = Some(regs);
    }

    /// Sets the extended state for [`Tracee::release`].
    pub fn set_xstate(&mut self, i: usize, xstate: Vec<u8>) {
        self.threads[i].set_xstate = Some(xstate);
    }

    /// Sets the blocked signals for [`Tracee::release`].
    pub fn set_sigmask(&mut self, i: usize, mask: u64) {
        self.threads[i].set_sigmask = Some(mask);
    }

    /// Reads memory of the process.
    pub fn read_mem(&self, addr: u64, buf: &mut [u8]) -> Result<(), TraceeError> {
        self.mem.read_exact_at(buf, addr).map_err(|e| tasks::io_error("reading memory", self.pid, &e))
    }

    /// The memory of the process, for another thread to read.
    pub fn memory(&self) -> Result<Memory, TraceeError> {
        let copied = self.mem.try_clone();
        let mem = copied.map_err(|e| tasks::io_error("copying a descriptor", self.pid, &e))?;
        Ok(Memory { pid: self.pid, mem })
    }

    /// Writes memory of the process, read-only pages too (`FOLL_FORCE`, fs/proc/base.c).
    pub fn write_mem(&self, addr: u64, buf: &[u8]) -> Result<(), TraceeError> {
        linux::process_vm::write_through(&self.mem, addr, buf)
            .map_err(|e| tasks::io_error("writing memory", self.pid, &e))
    }

    /// Gives everything back as found, and lets the process run. The kernel restarts the interrupted calls.
    pub fn thaw(mut self) -> Result<(), TraceeError> {
        self.live = false;
        self.give_all_back()
    }

    /// Gives all threads back what they had, and lets all go, whatever fails on the way. Returns the first error.
    fn give_all_back(&mut self) -> Result<(), TraceeError> {
        let mut result = self.give_registers_back();
        self.deliver_owed_stop();
        result = result.map_err(|error| self.cause_of(error));
        for thread in &self.threads {
            result = result.and(tasks::detach(thread.found.tid));
        }
        result
    }

    /// Removes the stub, and gives all threads back what they had, whatever fails on the way. Returns the first error.
    fn give_registers_back(&mut self) -> Result<(), TraceeError> {
        let mut result = Ok(());
        // The first thread comes last: it unmaps the stub, in which the others may stand.
        for thread in self.threads.iter().skip(1) {
            result = result.and(thread.give_back());
        }
        if self.stub.is_some() {
            result = result.and(self.remove_stub()).and(self.stand_as_found(0));
        }
        if let Some(first) = self.threads.first() {
            result = result.and(first.give_back());
        }
        result
    }

    /// Does everything of [`Tracee::release`] but letting go. After this, letting go can hardly fail, and takes next
    /// to no time.
    pub fn settle(&mut self) -> Result<(), TraceeError> {
        self.apply_settings()?;
        self.stand_in_calls()?;
        self.settled = true;
        Ok(())
    }

    /// Lets the process live on if its tracer ends. For a process that has settled, that is the same as
    /// [`Tracee::release`], done by the kernel (`exit_ptrace`, kernel/ptrace.c).
    pub fn outlive(&mut self) -> Result<(), TraceeError> {
        self.set_options(self.options & !ptrace::O_EXITKILL)
    }

    fn set_options(&mut self, options: u64) -> Result<(), TraceeError> {
        self.options = options;
        self.tids().try_for_each(|tid| tasks::set_options(tid, options))
    }

    /// Lets the process run from what was set. Threads for which nothing was set go on from where they are.
    pub fn release(mut self) -> Result<(), TraceeError> {
        self.live = false;
        if !self.settled {
            self.settle().map_err(|error| self.cause_of(error))?;
        }
        self.deliver_owed_stop();
        for thread in &self.threads {
            tasks::detach(thread.found.tid)?;
            if self.leaves && thread.found.tid == self.pid {
                // The leader runs nothing but its last call.
                tasks::await_zombie(self.pid);
            }
        }
        Ok(())
    }

    /// Takes threads that are to go on in an interrupted call to an event stop. Only from there does the kernel repeat
    /// the call.
    fn stand_in_calls(&self) -> Result<(), TraceeError> {
        let in_call = |thread: &&Thread| {
            !thread.at_event_stop && thread.set_regs.is_some_and(|regs| restart::is_interrupted(&regs))
        };
        let tids: Vec<i32> = self.threads.iter().filter(in_call).map(|thread| thread.found.tid).collect();
        tids.iter().try_for_each(|&tid| tasks::resume(tid, 0))?;
        let deadline = Instant::now() + STOP_LIMIT;
        tids.into_iter().try_for_each(|tid| tasks::must_stop(tid, deadline).map(drop))
    }

    /// Writes what was set into the threads, which stay stopped.
    pub fn apply_settings(&mut self) -> Result<(), TraceeError> {
        for thread in &mut self.threads {
            let tid = thread.found.tid;
            if let Some(xstate) = &thread.set_xstate {
                ptrace::set_xstate(tid, xstate).map_err(failed("setting XSTATE", tid))?;
            }
            if let Some(regs) = &thread.set_regs {
                ptrace::set_regs(tid, regs).map_err(failed("setting registers", tid))?;
            }
            if let Some(mask) = thread.set_sigmask {
                ptrace::set_sigmask(tid, mask).map_err(failed("setting the signal mask", tid))?;
            }
        }
        Ok(())
    }
}

impl Thread {
    /// Gives the thread its registers and mask as found. A thread that was used for a single injected call stands at a
    /// system-call stop, where the kernel would not restart the interrupted call. It is taken to an event stop again.
    fn give_back(&self) -> Result<(), TraceeError> {
        let ThreadState { tid, regs, sigmask, .. } = self.found;
        if self.touched || self.amended {
            ptrace::set_regs(tid, &regs).map_err(failed("setting registers", tid))?;
        }
        if self.masked {
            ptrace::set_sigmask(tid, sigmask).map_err(failed("setting the signal mask", tid))?;
        }
        if !self.at_event_stop {
            tasks::resume(tid, 0)?;
            tasks::must_stop(tid, Instant::now() + STOP_LIMIT)?;
        }
        Ok(())
    }

    /// Reads a stopped thread of a program.
    fn read(mem: &File, tid: i32) -> Result<Thread, TraceeError> {
        transfers::finish(tid);
        let mut found = tasks::read_thread(mem, tid)?;
        let mut read = |at: u64, buffer: &mut [u8]| mem.read_exact_at(buffer, at).is_ok();
        let undone = restart::undo_restart(&mut found.regs, &mut read);
        let thread = Thread::new(found);
        Ok(Thread { amended: thread.amended || undone, ..thread })
    }

    /// A task that an injected call has made. All its signals are blocked, and its registers are those of the stub.
    fn made(found: ThreadState) -> Thread {
        Thread { masked: true, touched: true, ..Thread::new(found) }
    }

    fn new(mut found: ThreadState) -> Thread {
        let amended = restart::hide_interrupt(&mut found.regs) || restart::repeat_stat(&mut found.regs);
        Thread {
            found,
            masked: false,
            touched: false,
            at_event_stop: true,
            amended,
            set_regs: None,
            set_xstate: None,
            set_sigmask: None,
        }
    }
}

impl Drop for Tracee {
    fn drop(&mut self) {
        if self.live {
            // On this error path, there is nobody to tell.
            let _ = self.give_all_back();
        }
    }
}

/// The outcome of [`recover`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovered {
    /// The process has no stub: nothing was done.
    Untouched,
    /// A tracer had died during a freeze. Every thread has its registers back.
    Thawed,
    /// The process is a parked deputy or is offered to another home, and is left as it is.
    Parked,
}

/// Makes a process whole whose tracer died while it was frozen. A process that is whole is not stopped, as some calls
/// return to their caller because of a stop (signal(7)).
pub fn recover(pid: i32) -> Result<Recovered, TraceeError> {
    recover_from(pid, &[stub::Phase::Frozen])
}

/// Like [`recover`], also for a process whose offer to another home has been taken back ([`Tracee::hold_for_offer`]).
pub fn recover_offered(pid: i32) -> Result<Recovered, TraceeError> {
    recover_from(pid, &[stub::Phase::Frozen, stub::Phase::Offered])
}

fn recover_from(pid: i32, phases: &[stub::Phase]) -> Result<Recovered, TraceeError> {
    if !has_stub(pid)? {
        return Ok(Recovered::Untouched);
    }
    let mut tracee = Tracee::freeze(pid)?;
    let Some(journal) = tracee.read_journal()? else {
        tracee.thaw()?;
        return Ok(Recovered::Untouched);
    };
    if !phases.contains(&journal.phase) {
        tracee.leave()?;
        return Ok(Recovered::Parked);
    }
    tracee.adopt_journal(&journal);
    let put_back = aio::put_back(&mut tracee);
    tracee.thaw()?;
    put_back?;
    Ok(Recovered::Thawed)
}

/// Whether a process has a stub. The look from outside stops nothing.
fn has_stub(pid: i32) -> Result<bool, TraceeError> {
    let pid = linux::proc::live_tid(pid);
    // The tracee has no threads, so dropping it lets none go.
    let looking = Tracee::of(pid, tasks::open_mem(pid)?);
    Ok(looking.find_stub(&looking.maps()?).is_some())
}

impl Tracee {
    /// Detaches from the process without changing anything.
    pub fn leave(mut self) -> Result<(), TraceeError> {
        self.live = false;
        self.tids().try_for_each(tasks::detach)
    }

    /// Keeps the threads traced and stopped, and forgets the rest. The caller drives them from here on with
    /// [`linux::ptrace`].
    pub fn into_tids(mut self) -> Vec<i32> {
        self.live = false;
        self.tids().collect()
    }

    fn adopt_journal(&mut self, journal: &stub::Journal) {
        let found: BTreeMap<i32, (u64, Regs)> =
            journal.threads.iter().map(|&(tid, mask, regs)| (tid, (mask, regs))).collect();
        let stub = self.stub.map_or(0..0, |stub| stub.at..stub.at + stub::PAGE);
        for thread in &mut self.threads {
            let Some((mask, regs)) = found.get(&thread.found.tid) else { continue };
            if stub.contains(&thread.found.regs.rip()) {
                thread.found.regs = *regs;
                thread.touched = true;
            } else if thread.found.sigmask | UNBLOCKABLE != ALL_SIGNALS {
                // The thread was not in the stub when the tracer died, and has run on by itself since.
                continue;
            }
            thread.found.sigmask = *mask;
            thread.masked = true;
        }
    }
}
