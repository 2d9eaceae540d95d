//! Threads made from inside a process that is being rebuilt.
//!
//! Some calls only the new thread can make for itself. It makes them before it is stopped for the first time, while the
//! maker makes the next thread. A stop of its own for these calls would cost more than they do.
//!
//! ```mermaid
//! sequenceDiagram
//!   participant T as tracer
//!   participant M as maker, in the stub
//!   participant N as new threads, in the stub
//!   T->>M: clone records, and those of the new threads; PTRACE_CONT
//!   M->>N: clone3, clone3 …
//!   N->>N: call, result, next call …, "done", pause() for ever
//!   T->>M: event stop
//!   T->>N: PTRACE_SEIZE
//!   T-->>N: looks for "done"
//!   T->>N: PTRACE_INTERRUPT; their stops are waited for in the next round
//! ```
//!
//! Tried: `CLONE_PTRACE` and `PTRACE_O_TRACECLONE` seize a new thread by themselves, but stop it before its first
//! instruction, which is one more stop.

use super::batch::{Round, Slice, Started};
use super::{ALL_SIGNALS, Call, MAX_THREADS, Stub, Thread, ThreadState, Tracee, TraceeError, failed, tasks};
use crate::patches::stub;
use linux::ptrace::{self, Regs};
use std::collections::BTreeSet;
use std::time::Instant;

const CLONE_FLAGS: u64 = (libc::CLONE_VM
    | libc::CLONE_FS
    | libc::CLONE_FILES
    | libc::CLONE_SIGHAND
    | libc::CLONE_THREAD
    | libc::CLONE_SYSVSEM) as u64;

/// Length of `struct clone_args` (`CLONE_ARGS_SIZE_VER2`, linux/sched.h).
const CLONE_ARGS_LEN: u64 = 88;
/// Offset of `set_tid` in `struct clone_args`.
const SET_TID_AT: usize = 64;

/// A thread to be made.
#[derive(Debug, Clone)]
pub struct NewThread {
    /// TID of the thread, in the process' PID namespace.
    pub tid: i32,
    /// Address of the word that the kernel clears and wakes when the thread ends (set_tid_address(2)); 0 for none.
    pub clear_child_tid: u64,
    /// Calls that the thread makes for itself, before it is stopped.
    pub calls: Vec<Call>,
}

impl NewThread {
    /// Records that the thread needs, and bytes for what they point to.
    fn room(&self) -> (usize, usize) {
        let own: usize = self.calls.iter().map(Call::pointed_len).sum();
        (1 + self.calls.len(), own + CLONE_ARGS_LEN as usize + size_of::<u64>())
    }

    /// The call that makes the thread. `records` is the address of the thread's own records, `done` that of the word
    /// that says that it is through.
    fn clone_call(&self, records: u64, done: u64) -> Call {
        let count = self.calls.len() as u64;
        Call::must("making a thread", libc::SYS_clone3, [0, CLONE_ARGS_LEN, records, count, done, 0])
            .input(0, &clone_args(self.clear_child_tid, 1))
            .within(SET_TID_AT, &self.tid.to_le_bytes())
            .makes_thread()
    }
}

impl Tracee {
    /// Makes one more thread, which stands in the stub's hold loop. Returns its index, which is always the last.
    ///
    /// With `set_tid`, the thread gets this TID (clone3(2), needs CAP_CHECKPOINT_RESTORE inside). Without it, the
    /// thread gets the next free TID, which the caller compares with [`Tracee::tid`].
    pub fn add_thread(&mut self, tid: i32, set_tid: bool) -> Result<usize, TraceeError> {
        if self.threads.len() >= MAX_THREADS {
            return Err(TraceeError::Unfit { pid: self.pid, what: "it has too many threads" });
        }
        let leader = self.tid(0);
        let scratch = self.scratch();
        let mut arguments = clone_args(0, u64::from(set_tid));
        if set_tid {
            arguments[SET_TID_AT..SET_TID_AT + 8].copy_from_slice(&(scratch + 128).to_le_bytes());
        }
        self.write_mem(scratch, &arguments)?;
        self.write_mem(scratch + 128, &tid.to_le_bytes())?;
        let options = self.options | ptrace::O_TRACECLONE;
        tasks::set_options(leader, options)?;
        let got = self.must(0, "making a thread", libc::SYS_clone3, [scratch, CLONE_ARGS_LEN, 0, 0, 0, 0]);
        tasks::set_options(leader, self.options)?;
        // The kernel answers with the TID in the process' namespace.
        let inside = got? as i32;
        let new = if self.is_in_our_pid_namespace() { inside } else { self.newest_tid()? };
        tasks::must_stop(new, Instant::now() + super::STOP_LIMIT)?;
        // The new thread has inherited the option.
        tasks::set_options(new, self.options)?;
        let regs = ptrace::regs(new).map_err(failed("reading registers", new))?;
        self.push_made(new, regs);
        Ok(self.threads.len() - 1)
    }

    /// Makes threads under their TIDs (`set_tid` of clone3(2)). They make their calls, and then stand in the stub's
    /// hold loop. The new threads come in any order.
    ///
    /// Thread `maker` makes them, and they share what it has of its own (clone(2)). After an error, the threads that
    /// were made are there.
    pub fn add_threads(&mut self, maker: usize, new: &[NewThread]) -> Result<(), TraceeError> {
        if new.is_empty() {
            return Ok(());
        }
        if self.threads.len() + new.len() > MAX_THREADS {
            return Err(TraceeError::Unfit { pid: self.pid, what: "it has too many threads" });
        }
        new.iter().flat_map(|thread| &thread.calls).try_for_each(|call| self.refuse_unfit(call))?;
        if new.chunks(1).any(|alone| fitting(alone) == 0) {
            return Err(TraceeError::Unfit { pid: self.pid, what: "a thread has too many calls to make" });
        }
        let one_namespace = self.is_in_our_pid_namespace();
        let (mut rest, mut last, mut made) = (new, None, Ok(()));
        while made.is_ok() && !rest.is_empty() {
            let (some, others) = rest.split_at(fitting(rest));
            made = self.make_some(maker, some, one_namespace, &mut last);
            rest = others;
        }
        made.and(last.map_or(Ok(()), |mut last| self.stand(&mut last)))
    }

    /// Makes as many threads as one round has room for. `last` is the round before, whose threads have been asked to
    /// stop.
    fn make_some(
        &mut self,
        maker: usize,
        new: &[NewThread],
        one_namespace: bool,
        last: &mut Option<Started>,
    ) -> Result<(), TraceeError> {
        let stub = self.require_stub()?;
        let (round, clones) = lay_out(new, stub);
        self.write_round(&round)?;
        self.start(maker, stub.at, 0, &round.slices[0])?;
        let mut started = Started { round, going: vec![(0, maker)], result: Ok(()), stops: 0 };
        let stand = last.take().map_or(Ok(()), |mut last| self.stand(&mut last));
        self.await_done(&mut started);
        self.interrupt_all(&mut started);
        self.halt_all(&mut started);
        let made = self.results(&started.round, new.len());
        let here = made
            .and_then(|made| self.seize_made(stub, made.into_iter().filter(|&tid| tid > 0), one_namespace));
        match here {
            Ok(here) => started.going = (1..).zip(here).collect(),
            Err(error) => return started.result.and(Err(error)),
        }
        self.await_done(&mut started);
        self.interrupt_all(&mut started);
        let result = std::mem::replace(&mut started.result, Ok(()));
        let told = result.and(stand).and_then(|()| self.tell_failures(&started, maker, &clones, new));
        if let Err(error) = told {
            let _ = self.stand(&mut started);
            return Err(error);
        }
        *last = Some(started);
        Ok(())
    }

    /// Waits until the threads that were asked to stop stand.
    fn stand(&mut self, asked: &mut Started) -> Result<(), TraceeError> {
        self.halt_all(asked);
        std::mem::replace(&mut asked.result, Ok(()))
    }

    /// The error of the first call that has failed. If TIDs belong to another namespace, the error may name another of
    /// the new threads, as these do not tell which of them has which slot.
    fn tell_failures(
        &self,
        started: &Started,
        maker: usize,
        clones: &[Call],
        new: &[NewThread],
    ) -> Result<(), TraceeError> {
        let mut jobs: Vec<(usize, &[Call])> = vec![(maker, clones)];
        let indices = started.going.iter().map(|&(_, thread)| thread).chain(std::iter::repeat(maker));
        jobs.extend(indices.zip(new.iter().map(|thread| thread.calls.as_slice())));
        let mut replies = vec![Vec::new(); jobs.len()];
        self.collect(&started.round, &jobs, &mut replies)?;
        self.all_have_succeeded(&jobs, &replies)
    }

    /// Seizes the threads that were made. `made` are their TIDs in the process' namespace. Returns their indices.
    fn seize_made(
        &mut self,
        stub: Stub,
        made: impl Iterator<Item = i64>,
        one_namespace: bool,
    ) -> Result<std::ops::Range<usize>, TraceeError> {
        let first = self.threads.len();
        let new: Vec<i32> =
            if one_namespace { made.map(|tid| tid as i32).collect() } else { self.unknown()? };
        let regs = self.holding_registers(stub);
        for tid in new {
            ptrace::seize(tid, self.options).map_err(failed("PTRACE_SEIZE", tid))?;
            self.push_made(tid, regs);
        }
        Ok(first..self.threads.len())
    }

    /// Threads that are not known yet, by the TIDs that the tracer sees.
    fn unknown(&self) -> Result<Vec<i32>, TraceeError> {
        let known: BTreeSet<i32> = self.tids().collect();
        Ok(tasks::list(self.pid)?.into_iter().filter(|tid| !known.contains(tid)).collect())
    }

    /// Registers of a thread that was made by another one in the stub.
    fn holding_registers(&self, stub: Stub) -> Regs {
        let mut regs = self.threads[0].found.regs;
        regs.set_rip(stub.at + stub::CODE_HOLD);
        // The thread is in no call that the kernel would restart.
        regs.set_orig_rax(u64::MAX);
        regs
    }

    /// Adds a thread that was made with these registers and with all signals blocked.
    fn push_made(&mut self, tid: i32, regs: Regs) {
        let found =
            ThreadState { tid, regs, xstate: Vec::new(), sigmask: ALL_SIGNALS, rseq: Default::default() };
        self.threads.push(Thread::made(found));
    }

    /// Whether the process and the tracer see the same TIDs.
    fn is_in_our_pid_namespace(&self) -> bool {
        let namespace = |whose: &str| std::fs::read_link(format!("/proc/{whose}/ns/pid"));
        matches!((namespace("self"), namespace(&self.pid.to_string())), (Ok(ours), Ok(theirs)) if ours == theirs)
    }

    fn newest_tid(&self) -> Result<i32, TraceeError> {
        self.unknown()?
            .pop()
            .ok_or(TraceeError::Unfit { pid: self.pid, what: "the thread just made is not there" })
    }
}

/// How many of these threads one round has room for.
fn fitting(new: &[NewThread]) -> usize {
    let (mut records, mut arguments) = (stub::MAX_RECORDS, stub::ARGUMENTS_LEN);
    let mut take = |thread: &&NewThread| {
        let (own_records, own_arguments) = thread.room();
        let fits = own_records <= records && own_arguments <= arguments;
        (records, arguments) = (records.saturating_sub(own_records), arguments.saturating_sub(own_arguments));
        fits
    };
    // The maker has a slot too.
    new.iter().take(stub::MAX_JOBS - 1).take_while(|thread| take(thread)).count()
}

/// Lays out the maker's calls, and behind them those of the new threads.
fn lay_out(new: &[NewThread], stub: Stub) -> (Round, Vec<Call>) {
    let mut round = Round::new(stub);
    let mut clones = Vec::with_capacity(new.len());
    round.slices.push(Slice { job: 0, first: 0, record: 0, count: new.len() });
    let mut record = new.len();
    for (slot, thread) in (1..).zip(new) {
        let records = stub.at + stub::RECORDS + (record * stub::RECORD_LEN) as u64;
        clones.push(thread.clone_call(records, stub.at + stub::BATCH + slot as u64 * 8));
        let count = thread.calls.len();
        round.slices.push(Slice { job: slot, first: 0, record, count });
        if count == 0 {
            round.set_done(slot);
        }
        record += count;
    }
    clones.iter().chain(new.iter().flat_map(|thread| &thread.calls)).for_each(|call| round.push(call));
    (round, clones)
}

/// `struct clone_args` of a thread. Its `set_tid` is still to be filled in.
fn clone_args(clear_child_tid: u64, set_tid_size: u64) -> [u8; CLONE_ARGS_LEN as usize] {
    // flags pidfd child_tid parent_tid exit_signal stack stack_size tls set_tid set_tid_size cgroup
    let mut bytes = [0; CLONE_ARGS_LEN as usize];
    let clear = if clear_child_tid == 0 { 0 } else { libc::CLONE_CHILD_CLEARTID as u64 };
    bytes[..8].copy_from_slice(&(CLONE_FLAGS | clear).to_le_bytes());
    bytes[16..24].copy_from_slice(&clear_child_tid.to_le_bytes());
    bytes[SET_TID_AT + 8..SET_TID_AT + 16].copy_from_slice(&set_tid_size.to_le_bytes());
    bytes
}
