//! Group stops (signal(7)) of a process that stands in its stub.

use super::{ALL_SIGNALS, STOP_LIMIT, Tracee, TraceeError, failed, tasks};
use linux::proc::status::Status;
use linux::ptrace::{self, Stop};
use linux::wait;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long a stop by another signal than SIGSTOP may take. Such a signal does nothing in an orphaned group.
const SIGNAL_LIMIT: Duration = Duration::from_millis(200);

/// Whether a SIGCONT is pending for a process. It is later than any stop, and a new stop would discard it (signal(7)).
pub fn is_continued(pid: i32) -> bool {
    let pending = Status::read(pid).ok().and_then(|status| status.mask("ShdPnd"));
    pending.unwrap_or(0) >> (libc::SIGCONT - 1) & 1 == 1
}

impl Tracee {
    /// Stops all threads of the process by `signal`, or by SIGSTOP if the signal does not stop them.
    ///
    /// The process stays in the stub, and calls are injected as before. When it is let go, it stands stopped. Its
    /// parent is told.
    pub fn stop_by(&mut self, signal: i32) -> Result<(), TraceeError> {
        let stops = [libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU].contains(&signal);
        if stops && self.try_stop(signal, SIGNAL_LIMIT)? {
            return Ok(());
        }
        match self.try_stop(libc::SIGSTOP, STOP_LIMIT)? {
            true => Ok(()),
            false => Err(TraceeError::Unfit { pid: self.pid, what: "it does not stop again" }),
        }
    }

    /// Stops the process and continues it, so that its parent can hear of that. A SIGCONT stays pending.
    pub(crate) fn stop_and_continue(&mut self) -> Result<(), TraceeError> {
        self.stop_by(libc::SIGSTOP)?;
        self.forget_group_stop();
        wait::kill(self.pid, libc::SIGCONT).map_err(failed("kill", self.pid))
    }

    /// Notes that the process was continued while it stood.
    pub(crate) fn forget_group_stop(&mut self) {
        self.group_stop = None;
    }

    /// Whether a SIGSTOP has come during injection, and is to be sent again.
    pub(crate) fn owes_stop(&self) -> bool {
        self.stop_owed
    }

    /// Notes that a SIGCONT was taken from the pending signals. It is later than any SIGSTOP so far.
    pub(crate) fn forget_owed_stop(&mut self) {
        self.stop_owed = false;
    }

    fn try_stop(&mut self, signal: i32, limit: Duration) -> Result<bool, TraceeError> {
        let pid = self.pid;
        wait::kill(pid, libc::SIGSTOP).map_err(failed("kill", pid))?;
        let mut running: BTreeSet<i32> = self.tids().collect();
        let all = running.clone();
        for &tid in &all {
            // If the signal were blocked, it would be queued instead (ptrace_signal in kernel/signal.c).
            ptrace::set_sigmask(tid, ALL_SIGNALS & !(1 << (signal - 1)))
                .map_err(failed("setting the signal mask", tid))?;
            ptrace::cont(tid, 0).map_err(failed("PTRACE_CONT", tid))?;
        }
        let mut deadline = Instant::now() + STOP_LIMIT;
        while !running.is_empty() {
            let mut nothing = true;
            for tid in running.clone() {
                let sent = match ptrace::wait(tid, false).map_err(failed("waitpid", tid))? {
                    None => continue,
                    Some(Stop::Gone(_)) => return Err(TraceeError::Died { tid }),
                    Some(Stop::Group(_)) => {
                        running.remove(&tid);
                        nothing = false;
                        continue;
                    }
                    // At this stop, the tracer may put any signal in the place of the SIGSTOP (ptrace(2)).
                    Some(Stop::Signal(sent)) if i32::from(sent) == libc::SIGSTOP => {
                        deadline = Instant::now() + limit;
                        signal as u8
                    }
                    Some(_) => 0,
                };
                nothing = false;
                ptrace::cont(tid, sent).map_err(failed("PTRACE_CONT", tid))?;
            }
            if nothing && Instant::now() > deadline {
                self.hold(&running)?;
                break;
            }
            if nothing {
                std::thread::sleep(Duration::from_micros(50));
            }
        }
        all.into_iter().try_for_each(tasks::block_all)?;
        self.group_stop = running.is_empty().then_some(signal as u8);
        Ok(running.is_empty())
    }

    /// Stops threads that run on in the stub.
    fn hold(&self, running: &BTreeSet<i32>) -> Result<(), TraceeError> {
        for &tid in running {
            ptrace::interrupt(tid).map_err(failed("PTRACE_INTERRUPT", tid))?;
            tasks::must_stop(tid, Instant::now() + STOP_LIMIT)?;
        }
        Ok(())
    }
}
