//! Holds the end of a deputy that was killed.
//!
//! Its guest writes on until the host has heard of the kill. Nobody else may get the deputy's POSIX locks and semaphores before
//! then. So the leader stops in front of its end (`ptrace_event` in `do_exit`, kernel/exit.c), and ends when the [`Deputy`] is dropped.
//! A kill while the deputy is frozen is not held.

use super::Deputy;
use crate::tracee::{TraceeError, goes_on, pass_end_on};
use linux::ptrace::{self, Stop};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;
use std::marker::PhantomData;

/// The PID of a deputy as long as this OS thread traces it. Whichever step fails for a deputy that was killed, its parent hears of that.
pub(super) struct Traced(pub Option<i32>, pub PhantomData<*const ()>);

impl Traced {
    /// Lets a killed process end.
    pub fn let_end(&mut self) {
        if let Some(pid) = self.0.take_if(|pid| !goes_on(*pid)) {
            // This fails if the process has not come to its last stop yet, or is past it.
            let _ = ptrace::cont(pid, 0);
            pass_end_on(pid);
        }
    }
}

impl Drop for Traced {
    fn drop(&mut self) {
        self.let_end();
    }
}

impl Deputy {
    /// Whether the deputy was killed.
    pub fn is_killed(&self) -> bool {
        let look = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT | WaitPidFlag::__WALL;
        self.held_end.is_some()
            || matches!(
                waitid(Id::Pid(Pid::from_raw(self.pid)), look),
                Ok(WaitStatus::Signaled(..) | WaitStatus::PtraceEvent(_, _, libc::PTRACE_EVENT_EXIT))
            )
    }

    /// The leader's next stop. A held end counts as the end, in this call and in all later ones.
    pub(super) fn next_stop(&mut self, block: bool) -> Result<Option<Stop>, TraceeError> {
        if self.held_end.is_none() {
            let stop = ptrace::wait(self.pid, block).map_err(|e| self.kernel("waitpid", e))?;
            if stop != Some(Stop::Ending) {
                return Ok(stop);
            }
            self.held_end =
                Some(ptrace::event_message(self.pid).map_or(libc::SIGKILL, |status| status as i32));
        }
        Ok(self.held_end.map(Stop::Gone))
    }

    /// Lets the leader run to its next stop. A kill takes it from any stop to its last one, where it must stay.
    pub(super) fn go(&self, signal: u8) -> Result<(), TraceeError> {
        if self.is_killed() {
            return Err(TraceeError::Died { tid: self.pid });
        }
        ptrace::cont_to_syscall(self.pid, signal).map_err(|e| self.kernel("PTRACE_SYSCALL", e))
    }
}
