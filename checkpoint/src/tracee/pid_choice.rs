//! Chooses the number of a task that an ordinary user's process makes. `set_tid` of clone3(2) needs
//! CAP_CHECKPOINT_RESTORE in the caller, so the kernel's counter is set from outside.

use super::restart::ERESTARTNOINTR;
use super::{Tracee, TraceeError};
use linux::exclusive_cpus::Spinners;
use linux::namespaces::{PidNamespace, inner_id};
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
    /// The PID by which the process knows itself.
    pub fn inner_pid(&self) -> i32 {
        inner_id(self.process()).unwrap_or(self.process())
    }

    /// The TIDs by which the threads know themselves, in their order.
    pub fn inner_tids(&self) -> Vec<i32> {
        let namespace = PidNamespace::of(self.pid());
        self.tids().map(|tid| namespace.inner(tid).unwrap_or(tid)).collect()
    }

    /// Repeats `attempt` until it has a result. It makes one task, and ends that again unless it has the number `pid` in
    /// its own PID namespace.
    pub fn retry_for_pid<T, E: From<TraceeError>>(
        &mut self,
        pid: i32,
        mut attempt: impl FnMut(&mut Tracee) -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        let namespace = PidNamespace::of(self.pid());
        if namespace.is_ours() && next_pid::open_counter().is_err() {
            let what = "its number cannot be chosen, as /proc/sys/kernel/ns_last_pid cannot be written";
            return Err(TraceeError::Unfit { pid, what }.into());
        }
        for _ in 0..TRIES {
            if namespace.is_in_use(pid) {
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
        let stop = match PidNamespace::of(tid) {
            namespace if namespace.is_ours() => next_pid::with(pid, tid, &mut self.pid_choice.spinners, run),
            namespace => namespace.with_next(pid, run),
        };
        let stop = stop.unwrap_or_else(|error| {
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
