//! Chooses the number of a task that an ordinary user's process makes. `set_tid` of clone3(2) needs
//! CAP_CHECKPOINT_RESTORE in the caller, so the kernel's counter is set from outside.

use super::restart::ERESTARTNOINTR;
use super::{Tracee, TraceeError};
use linux::exclusive_cpus::Spinners;
use linux::ptrace::{self, Stop};
use linux::{next_pid, sched};
use nix::errno::Errno;
use std::time::Duration;

/// Attempts to get a number, and the pause while another task has it.
const TRIES: usize = 100;
const PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct PidChoice {
    /// The number of the task that the next clone3(2) makes.
    wanted: Option<i32>,
    spinners: Spinners,
}

impl Tracee {
    /// Repeats `attempt` until it has a result. It makes one task, and ends that again unless it has the number `pid`.
    pub fn retry_for_pid<T, E>(
        &mut self,
        pid: i32,
        mut attempt: impl FnMut(&mut Tracee) -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        for _ in 0..TRIES {
            if next_pid::is_in_use(pid) {
                std::thread::sleep(PAUSE);
                continue;
            }
            self.pid_choice.wanted = Some(pid);
            let made = attempt(self);
            self.pid_choice.wanted = None;
            if !matches!(made, Ok(None)) {
                return made;
            }
        }
        Ok(None)
    }

    /// Lets a thread that stands at the entry of clone3(2) run to its next stop. No code of the process runs until then,
    /// so it gains nothing by the priority that it has meanwhile.
    pub(super) fn run_clone(&mut self, tid: i32) -> Result<Option<Stop>, TraceeError> {
        let leads = self.leads_others(tid);
        let run = || super::inject::next_stop(tid, leads);
        let Some(pid) = self.pid_choice.wanted.take() else { return run() };
        let stop = next_pid::with(pid, tid, &mut self.pid_choice.spinners, run).unwrap_or_else(|error| {
            tracing::warn!(pid, %error, "the number of the next task cannot be set");
            run()
        })?;
        if stop == Some(Stop::Syscall)
            && ptrace::regs(tid).is_ok_and(|regs| regs.rax() as i64 == ERESTARTNOINTR)
        {
            // The call is made again.
            self.pid_choice.wanted = Some(pid);
        }
        if stop == Some(Stop::Clone) {
            let inherit = || -> Result<(), Errno> {
                sched::set_attributes(ptrace::event_message(tid)? as i32, &sched::attributes(tid)?)
            };
            // This fails only if one of the two has ended, which the next wait tells.
            let _ = inherit();
        }
        Ok(stop)
    }
}
