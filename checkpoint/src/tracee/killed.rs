//! Processes that are killed while they are traced.
//!
//! Nothing holds SIGKILL up, so any step with a tracee can fail for it, with nearly any error. A read may even succeed: the page
//! table of a dead process is empty. Its parent hears of the end only after its tracer has waited for each traced thread.

use super::{Tracee, TraceeError, tasks};
use linux::proc::status::{Stat, Status};
use linux::ptrace;

/// Most looks at a process whose threads come and go.
const MOST_LOOKS: usize = 16;

/// Whether a process is neither ending nor killed.
pub fn goes_on(pid: i32) -> bool {
    let executes = |tid: i32| thread_goes_on(tid) && is_in_exec(tid);
    let mut before = Vec::new();
    // A thread that executes a program kills all others, and then takes the leader's number. The new program may do so again
    // between two looks.
    for _ in 0..MOST_LOOKS {
        if thread_goes_on(linux::proc::face(pid)) {
            return true;
        }
        let tids = tasks::list(pid).unwrap_or_default();
        if tids.iter().any(|&tid| tid != pid && executes(tid)) {
            return true;
        }
        if std::mem::replace(&mut before, tids) == before {
            break;
        }
    }
    false
}

/// Whether a thread waits in execve(2).
pub fn is_in_exec(tid: i32) -> bool {
    linux::proc::waits_in(tid, &[libc::SYS_execve, libc::SYS_execveat])
}

/// Whether a thread is neither ending nor killed.
pub fn thread_goes_on(tid: i32) -> bool {
    /// `PF_EXITING` and `PF_SIGNALED` (include/linux/sched.h). A task has one of them before it closes its files.
    const EXITING: u64 = 0x404;
    let killed = 1 << (libc::SIGKILL - 1);
    let is_spared =
        |status: Status| ["SigPnd", "ShdPnd"].iter().all(|key| status.mask(key).unwrap_or(0) & killed == 0);
    Status::read(tid).is_ok_and(is_spared)
        && Stat::read(tid).ok().and_then(|stat| stat.number(9)).is_some_and(|flags| flags & EXITING == 0)
}

/// Lets the parent of a killed process hear of its end. Returns `false`, and does nothing, if the process goes on.
///
/// The end of a process that takes long to give its memory back is left to [`super::let_late_go`].
pub(crate) fn pass_end_on(pid: i32) -> bool {
    if goes_on(pid) {
        return false;
    }
    // The leader's end is reported last, and `pid` may be another thread.
    let leader = leader_of(pid);
    let others = tasks::list(pid).into_iter().flatten().filter(|&tid| tid != leader);
    others.chain([leader]).filter(|&tid| !thread_goes_on(tid)).for_each(tasks::let_go);
    true
}

pub(super) fn leader_of(tid: i32) -> i32 {
    Status::read(tid).ok().and_then(|status| status.decimal("Tgid")).map_or(tid, |it| it as i32)
}

/// Takes the ends of the traced threads beside this one, for which an execve(2) of their process waits (`de_thread`, fs/exec.c).
pub(super) fn take_ends_beside(tid: i32) {
    let leader = leader_of(tid);
    let others = tasks::list(leader).into_iter().flatten().filter(|&other| other != leader);
    others.filter(|&other| tasks::is_zombie(other)).for_each(|other| _ = ptrace::wait_own(other, false));
}

impl Tracee {
    /// Has the leader stop before its end, as long as this thread traces it.
    pub(crate) fn stop_before_end(&self) -> Result<(), TraceeError> {
        let options = self.options | ptrace::O_TRACEEXIT;
        ptrace::set_options(self.pid, options | ptrace::O_SUSPEND_SECCOMP)
            .or_else(|_| ptrace::set_options(self.pid, options))
            .map_err(|errno| TraceeError::kernel("PTRACE_SETOPTIONS", self.pid, errno))
    }

    /// Fails if the process has been killed. Otherwise all that was read of it until now is whole.
    pub fn check_alive(&self) -> Result<(), TraceeError> {
        ptrace::sigmask(self.pid)
            .map(drop)
            .map_err(|errno| TraceeError::kernel("reading the signal mask", self.pid, errno))
    }

    /// The cause of an error in letting the process go.
    pub(super) fn cause_of(&self, error: TraceeError) -> TraceeError {
        if pass_end_on(self.process()) { TraceeError::Died { tid: self.process() } } else { error }
    }
}
