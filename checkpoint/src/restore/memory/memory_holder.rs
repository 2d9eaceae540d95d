//! Keeps memory alive after its process has ended.
//!
//! A task shares the memory of the process (clone(2) with `CLONE_VM`) and never runs. A new process can take the
//! memory over later, and gets everything else anew. No page is copied or read.

use crate::tracee::{NewChild, Tracee, TraceeError};
use linux::ptrace::{self, Stop};

/// Flags of clone(2) for a task with the same memory and the same parent.
const SIBLING: u64 = (libc::CLONE_VM | libc::CLONE_PARENT) as u64;

/// Holds the memory of a process. After a drop its task stands on, and ends with its PID namespace or by a signal.
pub struct MemoryHolder(Option<Tracee>);

impl MemoryHolder {
    /// Makes a task that holds the memory of `tracee`, which stands in its stub. `pid`: a free number in its PID
    /// namespace.
    pub fn of(tracee: &mut Tracee, pid: i32) -> Result<MemoryHolder, TraceeError> {
        let mut task = tracee.make_child(0, NewChild { pid, flags: SIBLING, exit_signal: 0 })?;
        // The task must not hold what the process leaves: files that all others close must close, and the numbers of
        // its process group and of its session must become free.
        let all = [0, u32::MAX.into(), 0, 0, 0, 0];
        let apart = task.must(0, "closing files", libc::SYS_close_range, all);
        let leads = |tracee: &mut Tracee| {
            let session = tracee.must(0, "getsid", libc::SYS_getsid, [0; 6])?;
            Ok::<bool, TraceeError>(session == tracee.must(0, "getpid", libc::SYS_getpid, [0; 6])?)
        };
        let apart = apart.and_then(|_| leads(tracee)).and_then(|leads| match leads {
            true => task.must(0, "making a session", libc::SYS_setsid, [0; 6]),
            false => task.must(0, "making a group", libc::SYS_setpgid, [0; 6]),
        });
        let keeper = MemoryHolder(Some(task));
        apart.map(|_| keeper)
    }

    /// PID of the task that holds the memory.
    pub fn pid(&self) -> i32 {
        self.0.as_ref().map_or(0, Tracee::pid)
    }

    /// Makes a process with this memory, which stands in its stub. It is what the first process was when it was made:
    /// root, without files.
    pub fn revive(&mut self, pid: i32) -> Result<Tracee, TraceeError> {
        let gone = TraceeError::Unfit { pid, what: "nobody keeps its memory" };
        let task = self.0.as_mut().ok_or(gone)?;
        // The stub that the task knows was the last process', which has removed it.
        task.forget_stub();
        task.install_stub(&[])?;
        let made = task.make_child(0, NewChild { pid, flags: SIBLING, exit_signal: 0 })?;
        // The stub belongs to the new process from here on.
        task.forget_stub();
        Ok(made)
    }

    /// Kills the task. Its end may take long: the last user of the memory waits until mapped files are written.
    pub fn dismiss(self) -> KilledHolder {
        let pid = self.0.as_ref().map(Tracee::pid);
        KilledHolder(pid.filter(|&pid| linux::wait::kill(pid, libc::SIGKILL).is_ok()))
    }
}

/// A [`MemoryHolder`] that was killed. By default there is none.
#[derive(Default)]
pub struct KilledHolder(Option<i32>);

impl KilledHolder {
    /// Whether the task has let go of the memory. This never blocks.
    pub fn is_gone(&mut self) -> bool {
        self.0.take_if(|pid| matches!(ptrace::wait(*pid, false), Ok(Some(Stop::Gone(_))) | Err(_)));
        self.0.is_none()
    }
}

impl Drop for MemoryHolder {
    fn drop(&mut self) {
        self.0.take().map(Tracee::into_tids);
    }
}
