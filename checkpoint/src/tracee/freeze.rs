//! Stops all threads of a process, while these make further ones, end, or execute another program.

use super::tasks::{self, Seized, take_ends_beside};
use super::vdso::Vdso;
use super::{
    MAX_THREADS, Seizing, Thread, Tracee, TraceeError, Turn, failed, goes_on, is_in_exec, pass_end_on,
};
use linux::ptrace;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Rounds of looking for new threads. After these, a process that makes threads without end is given up.
const FREEZE_ROUNDS: usize = 1000;
/// Most programs into which a freeze follows its process.
const MOST_PROGRAMS: usize = 8;

/// The progress of one attempt.
#[derive(Default)]
struct Attempt {
    /// The threads that are seized and do not stand yet.
    under_way: BTreeSet<i32>,
    /// The thread that has stood first, and its place.
    first: Option<(i32, Option<(u64, u64)>)>,
}

impl Attempt {
    /// Whether the threads that have stood are gone. After an execve(2), the leader's number is that of another thread.
    fn is_outdated(&self) -> bool {
        self.first.is_some_and(|(tid, place)| place.is_none() || place_of(tid) != place)
    }
}

/// The program counter and the stack pointer of a thread that stands.
fn place_of(tid: i32) -> Option<(u64, u64)> {
    ptrace::regs(tid).ok().map(|regs| (regs.rip(), regs.rsp()))
}

impl Tracee {
    /// Like [`Tracee::freeze_with`], but fails if a thread has not stopped after `patience`.
    pub fn freeze_within(
        pid: i32,
        patience: Duration,
        interrupted: &mut dyn FnMut(Turn),
    ) -> Result<Tracee, TraceeError> {
        for _ in 0..MOST_PROGRAMS {
            match Tracee::freeze_once(pid, patience, interrupted) {
                Err(TraceeError::Died { .. }) if await_program(pid, patience) => {}
                frozen => return frozen,
            }
        }
        Err(TraceeError::Unfit { pid, what: "it executes programs faster than it can be stopped" })
    }

    fn freeze_once(
        process: i32,
        patience: Duration,
        interrupted: &mut dyn FnMut(Turn),
    ) -> Result<Tracee, TraceeError> {
        let pid = linux::proc::live_tid(process);
        let mut tracee = Tracee::of(pid, tasks::open_mem(pid)?);
        tracee.leader = (pid != process).then_some(process);
        let mut attempt = Attempt::default();
        let mut frozen = tracee.seize_all(patience, interrupted, &mut attempt);
        if attempt.is_outdated() {
            // Their registers must not be given back to another program.
            attempt.under_way.extend(tracee.threads.drain(..).map(|thread| thread.found.tid));
            frozen = Err(TraceeError::Died { tid: pid });
        }
        let Err(error) = frozen else { return Ok(tracee) };
        pass_end_on(process);
        interrupted(Turn::GivesUp);
        // Threads that stand are let go with the tracee.
        drop(tracee);
        tasks::let_all_go(process, attempt.under_way);
        Err(error)
    }

    /// Seizes and stops all threads.
    fn seize_all(
        &mut self,
        patience: Duration,
        interrupted: &mut dyn FnMut(Turn),
        Attempt { under_way, first }: &mut Attempt,
    ) -> Result<(), TraceeError> {
        let pid = self.pid;
        let mut seized: BTreeSet<i32> = BTreeSet::new();
        let mut leader_has_ended = false;
        let mut vdso = None;
        for _ in 0..FREEZE_ROUNDS {
            let fresh = tasks::unseized(pid, &seized, self.threads.len() == seized.len())?;
            if fresh.is_empty() && self.index_of(pid).is_none() {
                return Err(TraceeError::Died { tid: pid });
            }
            if fresh.is_empty() {
                self.threads.sort_by_key(|thread| (thread.found.tid != pid, thread.found.tid));
                let maps = self.maps_as_told()?;
                self.stub = self.find_stub(&String::from_utf8_lossy(&maps));
                self.maps = self.stub.is_none().then_some(maps);
                return Ok(());
            }
            let deadline = Instant::now() + patience;
            let mut asked = Vec::with_capacity(fresh.len());
            let (seizing, mut done) = (Seizing::begin(), 0);
            let mut interrupt = |asked: &[i32]| {
                for &tid in &asked[std::mem::replace(&mut done, asked.len())..] {
                    ptrace::interrupt(tid).map_err(failed("PTRACE_INTERRUPT", tid))?;
                    interrupted(Turn::Stops(tid));
                }
                Ok(())
            };
            // No thread is woken before all are seized: a woken thread and the seizing of the next one share a lock.
            for tid in fresh {
                match tasks::seize(pid, tid, &seizing, &mut || interrupt(&asked))? {
                    Seized::Yes => {}
                    Seized::Gone => continue,
                    Seized::Ended => {
                        seized.insert(tid);
                        leader_has_ended |= tid == pid;
                        continue;
                    }
                }
                under_way.insert(tid);
                seized.insert(tid);
                asked.push(tid);
            }
            interrupt(&asked)?;
            drop(seizing);
            if seized.len() > MAX_THREADS {
                return Err(TraceeError::Unfit { pid, what: "it has too many threads" });
            }
            // The leader comes last: its end is reported only after the other threads have been waited for.
            asked.sort_unstable_by_key(|&tid| tid == pid);
            let mut is_open = false;
            for tid in asked {
                let mut stopped = tasks::wait_for_stop_telling(tid, deadline, interrupted)?;
                if let Some(None) = stopped
                    && let Some(vdso) = *vdso.get_or_insert_with(|| Vdso::of(pid))
                {
                    stopped = vdso.let_out(tid, deadline, interrupted)?;
                }
                if stopped.is_some() && !is_open {
                    // If the process was about to call execve(2), the memory opened before belongs to the program that
                    // it has left. From here on, no thread can call execve(2) without ending this one.
                    self.mem = tasks::open_mem(pid)?;
                    is_open = true;
                }
                match stopped {
                    None if tid == pid => leader_has_ended = true,
                    None => {}
                    Some(group) => {
                        self.group_stop = self.group_stop.or(group);
                        // Filters are suspended only when the thread stands: until then they must act. Suspending is
                        // not allowed everywhere, and needed only where there are filters.
                        let options = self.options | ptrace::O_SUSPEND_SECCOMP;
                        let _ = ptrace::set_options(tid, options);
                        let thread = Thread::read(&self.mem, tid)?;
                        match thread.found.regs.rip() == 0 && linux::proc::is_io_worker(tid) {
                            true => _ = ptrace::detach(tid, 0),
                            false => {
                                first.get_or_insert_with(|| (tid, place_of(tid)));
                                self.threads.push(thread);
                            }
                        }
                    }
                }
                under_way.remove(&tid);
            }
            if leader_has_ended {
                // This tracer must wait for the threads that end with the leader. Until then, the leader is no zombie
                // for its parent.
                if !goes_on(pid) {
                    tasks::await_ends(&seized);
                }
                return Err(TraceeError::Died { tid: pid });
            }
        }
        Err(TraceeError::Unfit { pid, what: "it makes threads faster than they can be stopped" })
    }
}

/// Waits until an execve(2) has ended the other threads. `false`: the process ends.
pub fn await_program(pid: i32, patience: Duration) -> bool {
    let deadline = Instant::now() + patience;
    let executes =
        || tasks::list(pid).into_iter().flatten().any(|tid| tasks::cannot_be_woken(tid) && is_in_exec(tid));
    while Instant::now() < deadline && executes() {
        take_ends_beside(pid);
        std::thread::sleep(Duration::from_micros(200));
    }
    goes_on(pid)
}
