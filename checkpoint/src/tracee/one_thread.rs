//! A few system calls in one thread of a process whose others run on: from the vDSO, without a stub.

use super::tasks::{self, Seized, Turn, leader_of, thread_goes_on};
use super::{Seizing, Thread, Tracee, TraceeError, failed};
use linux::ptrace;
use std::cell::RefCell;
use std::time::{Duration, Instant};

/// How long to wait for one thread before another is tried.
const PATIENCE: Duration = Duration::from_millis(100);

/// Stops threads, and tells its argument of each [`Turn`].
pub type Stopping<'a> = dyn FnMut(&mut dyn FnMut(Turn)) -> Result<Tracee, TraceeError> + 'a;
/// Makes a stop, and lets go the calls in which a supervisor keeps the interrupted threads (seccomp_unotify(2)).
type Supervision = Box<dyn Fn(&mut Stopping<'_>) -> Result<Tracee, TraceeError>>;

thread_local! {
    static SUPERVISION: RefCell<Supervision> = RefCell::new(Box::new(|stop| stop(&mut |_| {})));
}

/// Sets how the calling thread stops single threads, as a [`Tracker`](crate::live::Tracker) does at its start. No interrupt
/// reaches a thread that waits for its supervisor.
pub fn set_supervision(supervision: Supervision) {
    SUPERVISION.set(supervision);
}

/// Has a thread leave the call in which it waits, and make it again, unseen by its program.
pub fn repeat_call(tid: i32) -> Result<(), TraceeError> {
    Tracee::hold_one(leader_of(tid), tid)?.thaw()
}

impl Tracee {
    /// Stops thread `tid` of a process, and no other. The result is for [`Tracee::call_without_stub`] and
    /// [`Tracee::thaw`] only.
    pub(crate) fn hold_one(pid: i32, tid: i32) -> Result<Tracee, TraceeError> {
        let mut stop = |interrupted: &mut dyn FnMut(Turn)| Tracee::hold_one_with(pid, tid, interrupted);
        SUPERVISION.with_borrow(|supervision| supervision(&mut stop))
    }

    fn hold_one_with(pid: i32, tid: i32, interrupted: &mut dyn FnMut(Turn)) -> Result<Tracee, TraceeError> {
        let mut tracee = Tracee::of(pid, tasks::open_mem(pid)?);
        tracee.is_part = true;
        let (leader, seizing) = (leader_of(tid), Seizing::begin());
        let Seized::Yes = tasks::seize(pid, tid, &seizing, &mut || Ok(()))? else {
            return Err(TraceeError::Died { tid });
        };
        let stopped = tracee.stop_one(tid, seizing, interrupted);
        if stopped.is_err() {
            interrupted(Turn::GivesUp);
        }
        if stopped.is_err() && tracee.threads.is_empty() {
            tasks::let_all_go(leader, [tid].into());
        }
        stopped.map(|()| tracee)
    }

    fn stop_one(
        &mut self,
        tid: i32,
        seizing: Seizing,
        interrupted: &mut dyn FnMut(Turn),
    ) -> Result<(), TraceeError> {
        ptrace::interrupt(tid).map_err(failed("PTRACE_INTERRUPT", tid))?;
        drop(seizing);
        interrupted(Turn::Stops(tid));
        self.group_stop = tasks::must_stop(tid, Instant::now() + PATIENCE)?;
        // The thread may have been in execve(2). The memory opened before is then gone, or its parent's after vfork(2).
        self.mem = tasks::open_mem(self.pid)?;
        // Suspending filters is not allowed everywhere, and needed only where there are filters.
        let _ = ptrace::set_options(tid, self.options | ptrace::O_SUSPEND_SECCOMP);
        self.threads.push(Thread::read(&self.mem, tid)?);
        Ok(())
    }

    /// Runs one system call in the first thread. The call must not need memory. Returns the kernel's raw result.
    pub(crate) fn call_without_stub(&mut self, nr: libc::c_long, args: [u64; 6]) -> Result<i64, TraceeError> {
        if ptrace::dispatches_calls(self.tid(0)) == Some(true) {
            let what = "it handles its own system calls (PR_SET_SYSCALL_USER_DISPATCH)";
            return Err(TraceeError::Unfit { pid: self.pid, what });
        }
        // A process has no mappings to show while another thread's execve(2) ends this one.
        let (tid, site) = (self.tid(0), self.maps().and_then(|maps| self.syscall_site(&maps)));
        let site =
            site.map_err(|error| if thread_goes_on(tid) { error } else { TraceeError::Died { tid } })?;
        self.call_at_site(site, nr, args)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_thread_that_is_held_during_its_exec_has_the_new_memory() {
        const AGAIN: &str = r#"[ $1 -gt 0 ] && exec sh -c "$0" "$0" $(($1 - 1))"#;
        let mut child = Command::new("sh").args(["-c", AGAIN, AGAIN, "100000"]).spawn().expect("a shell");
        let pid = child.id() as i32;
        let ask = |_| {
            std::thread::sleep(Duration::from_micros(300));
            // On a busy machine the thread may not stop in time.
            let mut held = Tracee::hold_one(pid, pid).ok()?;
            let said = held.call_without_stub(libc::SYS_getpid, [0; 6]);
            Some(held.thaw().and(said))
        };
        let said: Result<Vec<i64>, _> = (0..300).filter_map(ask).collect();
        child.kill().and_then(|()| child.wait()).expect("ended");
        let mut said = said.expect("each call is made");
        said.dedup();
        assert_eq!(said, [i64::from(pid)]);
    }
}
