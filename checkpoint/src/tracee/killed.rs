//! Processes that are killed while they are traced.
//!
//! Nothing holds SIGKILL up, so any step with a tracee can fail for it, with nearly any error. A read may even succeed: the page
//! table of a dead process is empty. Its parent hears of the end only after its tracer has waited for each traced thread.

use super::tasks::pass_end_on;
use super::{Tracee, TraceeError, failed};
use linux::ptrace;

impl Tracee {
    /// Has the leader stop before its end, as long as this thread traces it.
    pub(crate) fn stop_before_end(&self) -> Result<(), TraceeError> {
        super::tasks::set_options(self.pid, self.options | ptrace::O_TRACEEXIT)
    }

    /// Fails if the process has been killed. Otherwise all that was read of it until now is whole.
    pub fn check_alive(&self) -> Result<(), TraceeError> {
        ptrace::sigmask(self.pid).map(drop).map_err(failed("reading the signal mask", self.pid))
    }

    /// The cause of an error in letting the process go.
    pub(super) fn cause_of(&self, error: TraceeError) -> TraceeError {
        if pass_end_on(self.process()) { TraceeError::Died { tid: self.process() } } else { error }
    }
}
