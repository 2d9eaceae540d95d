//! Makes a userfaultfd for another process' memory.
//!
//! A userfaultfd belongs to the memory of the process that calls userfaultfd(2), so it cannot be made from outside.
//! One thread of the process makes the call, for which it is stopped for some 100 µs. We take a copy of the
//! descriptor (pidfd_getfd(2)), and the process closes its own. The other threads run on. If one of them forks in
//! between, the child has the descriptor too, and is made to close it ([`InheritedFd`]).

use super::LiveError;
use crate::inspect::tree;
use crate::tracee::{Tracee, TraceeError};
use linux::fd::copy_of;
use linux::kcmp;
use linux::proc;
use linux::proc::status::Stat;
use linux::rlimit::Lifted;
use linux::userfaultfd::{TRACKING_FLAGS, Tracking};
use nix::errno::Errno;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// Number of threads that are tried.
const TRIES: usize = 8;
/// Time for which the threads are tried again if none can be stopped: all of them may wait for a busy disk.
const PATIENCE: Duration = Duration::from_secs(2);
/// Longest time that a fork takes.
const FORK_LIMIT: Duration = Duration::from_secs(2);
/// Depth to which descendants are searched: so many generations may be born while the process has the descriptor.
const GENERATIONS: usize = 4;

/// The descriptor number under which children may have a copy of the userfaultfd.
#[derive(Debug)]
pub struct InheritedFd {
    number: i32,
    /// Forks may have been under way. A child becomes visible only when its memory has been copied, so children are
    /// searched until this time.
    until: Instant,
}

/// Makes a userfaultfd for the memory of a process.
pub fn attach(pid: i32) -> Result<(Tracking, Option<InheritedFd>), LiveError> {
    let live_tid = proc::live_tid(pid);
    let tids = proc::tids(live_tid).map_err(LiveError::proc("threads", pid))?;
    let mut refused = LiveError::Ended { pid };
    let tried: Vec<i32> =
        in_order(&tids).into_iter().filter(|&tid| !proc::is_io_worker(tid)).take(TRIES).collect();
    let (begun, mut waits) = (Instant::now(), false);
    for (n, &tid) in tried.iter().cycle().enumerate() {
        if n >= tried.len() && (!waits || begun.elapsed() > PATIENCE) {
            break;
        }
        match take_from(live_tid, tid) {
            Ok((uffd, number)) => {
                let set_up = Tracking::with(uffd);
                let what = "write protection by userfaultfd";
                let tracking = set_up.map_err(|errno| LiveError::Unsupported { what, errno })?;
                // Threads that existed before, or that this thread had made until it was stopped, may fork.
                let has_others = tids.len() > 1 || proc::thread_count(live_tid) > 1;
                let stray = has_others.then(|| InheritedFd { number, until: Instant::now() + FORK_LIMIT });
                return Ok((tracking, stray));
            }
            // Another thread may be free.
            Err(error @ (TraceeError::WontStop { .. } | TraceeError::Died { .. })) => {
                waits = matches!(error, TraceeError::WontStop { .. });
                refused = error.into();
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(refused)
}

/// Sorts running threads first: stopping them interrupts no system call.
fn in_order(tids: &[i32]) -> Vec<i32> {
    let waits = |&tid: &i32| {
        Stat::read(tid).map_or(2, |stat| match stat.field(3) {
            Some("R") => 0,
            Some("D") => 2,
            _ => 1,
        })
    };
    // Only some of a thousand threads are asked for their state.
    let mut some: Vec<i32> = tids.iter().copied().take(8 * TRIES).collect();
    some.sort_by_cached_key(waits);
    some
}

fn take_from(pid: i32, tid: i32) -> Result<(OwnedFd, i32), TraceeError> {
    let mut tracee = Tracee::hold_one(pid, tid)?;
    let mut make = || call(&mut tracee, "userfaultfd", libc::SYS_userfaultfd, TRACKING_FLAGS as u64);
    let made = match make() {
        Err(TraceeError::Inside { errno: Errno::EMFILE, .. }) => {
            // The process has reached its limit of descriptors.
            let _lifted = Lifted::of(pid, &[libc::RLIMIT_NOFILE]);
            make()?
        }
        other => other?,
    } as i32;
    let copy = copy_of(pid, made);
    call(&mut tracee, "close", libc::SYS_close, made as u64)?;
    tracee.thaw()?;
    copy.map(|fd| (fd, made)).map_err(|errno| TraceeError::kernel("pidfd_getfd", tid, errno))
}

fn call(tracee: &mut Tracee, operation: &'static str, nr: i64, argument: u64) -> Result<i64, TraceeError> {
    let got = tracee.call_without_stub(nr, [argument, 0, 0, 0, 0, 0])?;
    match got {
        0.. => Ok(got),
        _ => Err(TraceeError::Inside { operation, tid: tracee.tid(0), errno: Errno::from_raw(-got as i32) }),
    }
}

impl InheritedFd {
    /// Closes the descriptor in children that have a copy. Returns `None` when no more such children can appear.
    pub fn sweep(self, pid: i32, tracking: &Tracking) -> Option<InheritedFd> {
        self.sweep_below(pid, tracking, GENERATIONS);
        (Instant::now() < self.until).then_some(self)
    }

    fn sweep_below(&self, pid: i32, tracking: &Tracking, generations: usize) {
        for child in tree::children(pid) {
            if generations > 0 && self.is_in(child, tracking) {
                // The child may end meanwhile, which closes the descriptor too.
                let _ = close_in(child, self.number);
                self.sweep_below(child, tracking, generations - 1);
            }
        }
    }

    fn is_in(&self, child: i32, tracking: &Tracking) -> bool {
        let link = proc::link(child, &format!("fd/{}", self.number));
        link.is_ok_and(|target| target == b"anon_inode:[userfaultfd]")
            && kcmp::same_file(std::process::id() as i32, tracking.number(), child, self.number) == Ok(true)
    }
}

fn close_in(pid: i32, number: i32) -> Result<(), TraceeError> {
    let mut tracee = Tracee::hold_one(pid, proc::live_tid(pid))?;
    call(&mut tracee, "close", libc::SYS_close, number as u64)?;
    tracee.thaw()
}

#[cfg(test)]
mod tests {
    use super::*;

    use std::process::{Command, Stdio};

    #[test]
    fn a_child_that_was_born_meanwhile_loses_it() {
        let Ok(tracking) = Tracking::of_this_process() else { return };
        let inherited = Stdio::from(tracking.try_clone().expect("a copy"));
        let mut child = Command::new("sleep").arg("60").stdin(inherited).spawn().expect("starts");
        let pid = child.id() as i32;
        let target = || proc::link(pid, "fd/0").ok();
        assert_eq!(target().as_deref(), Some(&b"anon_inode:[userfaultfd]"[..]));
        let stray = |until| InheritedFd { number: 0, until };
        let later = Instant::now() + Duration::from_mins(10);
        // A child keeps the userfaultfd of another process' memory.
        if let Ok(other) = Tracking::of_this_process() {
            stray(later).sweep(std::process::id() as i32, &other);
            assert!(target().is_some());
        }
        // The kernel's list of children may lack some while others end (proc(5)), as those of other tests do. So each
        // round searches again.
        let swept = (0..1000).any(|_| {
            let again = stray(later).sweep(std::process::id() as i32, &tracking);
            again.is_some() && target().is_none()
        });
        assert!(swept);
        assert!(stray(Instant::now()).sweep(std::process::id() as i32, &tracking).is_none());
        assert!(crate::inspect::tree::lives(pid), "it sleeps on");
        child.kill().and_then(|()| child.wait().map(drop)).expect("ends");
    }
}
