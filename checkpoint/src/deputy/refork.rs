//! Replaces a task by a new fork of its parent, under the same PID. Only a fork lets two tasks have anonymous pages in common.
//!
//! The task is a deputy, or waits on a host to become a guest. The fork is made under any PID, and gets the task's files. Then the
//! task ends, and the fork makes a sibling that takes over its memory and its files. So all that is slow or likely to fail
//! is done while the task still exists.

use super::children::forget;
use super::{SigInfo, drain_pending, install_fds, pass_one};
use crate::inspect::tree;
use crate::restore::RestoreError;
use crate::tracee::{Call, NewChild, Tracee, TraceeError};
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::kcmp::{self, Shared};
use linux::proc::status::Stat;
use linux::{proc, sched};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::signal::killpg;
use nix::sys::stat::Mode;
use nix::sys::statfs::fstatfs;
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

/// The field `exit_signal` of `/proc/PID/stat`.
const EXIT_SIGNAL: usize = 38;
/// The file system of POSIX message queues (statfs(2)).
const MQUEUE_MAGIC: i64 = 0x1980_0202;

/// A fork that is ready to take the place of a task.
pub struct Fork {
    tracee: Tracee,
    /// The PID by which its parent knows it.
    inner: i32,
}

impl Fork {
    /// Forks `parent` for its child `old`. Both stand in their stubs. `None`: the child has something that a fork would lack, or
    /// none can be made, and both are as they were. The caller sees to POSIX locks, Landlock and `PR_SET_PDEATHSIG`.
    pub fn prepare(parent: &mut Tracee, old: &Tracee) -> Option<Fork> {
        let pid = old.pid();
        Fork::make(parent, old)
            .inspect_err(
                |error| tracing::info!(pid, %error, "a child gets its own copy of its parent's memory"),
            )
            .ok()
    }

    fn make(parent: &mut Tracee, old: &Tracee) -> Result<Fork, RestoreError> {
        let pid = old.pid();
        require(tree::children(pid).is_empty(), "it has children")?;
        // A group keeps the number of its leader in use.
        require(killpg(Pid::from_raw(pid), None) == Err(Errno::ESRCH), "it leads a group")?;
        require(old.group_stop().or(parent.group_stop()).is_none(), "it or its parent is stopped")?;
        let exit_signal = Stat::read(pid).ok().and_then(|stat| stat.number(EXIT_SIGNAL));
        let exit_signal = exit_signal.ok_or(TraceeError::Died { tid: pid })? as i32;
        let tracee = parent.make_child(0, NewChild { pid: 0, flags: 0, exit_signal })?;
        let mut fork = Fork { inner: tracee.inner_pid(), tracee };
        match fork.become_like(old) {
            Ok(()) => Ok(fork),
            Err(error) => fork.end(parent).map_err(RestoreError::from).and(Err(error)),
        }
    }

    fn become_like(&mut self, old: &Tracee) -> Result<(), RestoreError> {
        let (fork, pid) = (&mut self.tracee, old.pid());
        fork.end_with_tracer()?;
        let inherited = attributes(fork.pid());
        let is_alike = (0..old.thread_count()).all(|i| attributes(old.tid(i)) == inherited);
        require(is_alike, "it has other rights, priorities or limits than its parent")?;
        let has_list = kcmp::shared(fork.pid(), pid, Shared::Undo) == Ok(false);
        require(!has_list || !may_have_semaphores(), "its end may undo something on a semaphore")?;
        let files = files_of(pid).map_err(|errno| RestoreError::file("taking its files", errno))?;
        let is_queue = |file: &OwnedFd| fstatfs(file).is_ok_and(|fs| fs.filesystem_type().0 == MQUEUE_MAGIC);
        require(!files.iter().any(|(_, file)| is_queue(file)), "a message queue may have to notify it")?;
        let table: Vec<_> = files.iter().map(|(fd, file)| (*fd, file.as_fd(), false)).collect();
        install_fds(fork, &BTreeSet::new(), &table)?;
        if proc::link(pid, "cwd").ok() != proc::link(fork.pid(), "cwd").ok() {
            let folder =
                open(format!("/proc/{pid}/cwd").as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
            let folder = folder.map_err(|errno| RestoreError::file("opening its directory", errno))?;
            let args = [pass_one(fork, folder.as_fd())? as u64, 0, 0, 0, 0, 0];
            let enter = Call::must("entering its directory", libc::SYS_fchdir, args);
            fork.must_all(0, &[enter, Call::must("closing", libc::SYS_close, args)])?;
        }
        Ok(())
    }

    /// Ends `old`, and gives the task that has its PID from then on, with one thread. The signals that were pending in `old` are
    /// added to `caught`. After an error, no task has the PID.
    pub fn replace(
        mut self,
        parent: &mut Tracee,
        old: Tracee,
        caught: &mut Vec<SigInfo>,
    ) -> Result<Tracee, TraceeError> {
        let new = self.succeed(parent, old, caught);
        // Only a parent that is dead fails here, and the next step with it tells that.
        let _ = self.end(parent);
        new
    }

    fn succeed(
        &mut self,
        parent: &mut Tracee,
        mut old: Tracee,
        caught: &mut Vec<SigInfo>,
    ) -> Result<Tracee, TraceeError> {
        let pid = old.inner_pid();
        caught.extend(drain_pending(&mut old)?);
        Fork { tracee: old, inner: pid }.end(parent)?;
        let flags = (libc::CLONE_PARENT | libc::CLONE_VM | libc::CLONE_FILES) as u64;
        match self.tracee.make_child(0, NewChild { pid, flags, exit_signal: 0 }) {
            // An ordinary user's process may not choose a PID.
            Err(TraceeError::Inside { errno: Errno::EPERM, .. }) => {}
            made => return made,
        }
        let made = self.tracee.retry_for_pid(pid, |fork| {
            match fork.make_child(0, NewChild { pid: 0, flags, exit_signal: 0 })? {
                made if made.inner_pid() == pid => Ok(Some(made)),
                other => Fork { inner: other.inner_pid(), tracee: other }.end(parent).map(|()| None),
            }
        })?;
        made.ok_or(TraceeError::Unfit { pid, what: "another task has taken its PID" })
    }

    fn end(self, parent: &mut Tracee) -> Result<(), TraceeError> {
        self.tracee.kill()?;
        forget(parent, self.inner)
    }
}

fn require(holds: bool, otherwise: &str) -> Result<(), RestoreError> {
    if holds { Ok(()) } else { Err(RestoreError::Unfit(otherwise.into())) }
}

fn files_of(pid: i32) -> Result<Vec<(i32, OwnedFd)>, Errno> {
    let pidfd = pidfd_open(pid)?;
    proc::fds(pid).into_iter().map(|fd| Ok((fd, pidfd_getfd(pidfd.as_fd(), fd)?))).collect()
}

/// Each process with threads has a list for `SEM_UNDO`, and nothing tells whether that is empty.
fn may_have_semaphores() -> bool {
    !std::fs::read_to_string("/proc/sysvipc/sem").is_ok_and(|table| table.lines().count() <= 1)
}

/// The state that a thread has inherited or set, and that a deputy keeps while its guest is away.
fn attributes(tid: i32) -> impl PartialEq + use<> {
    const LINES: [&str; 10] = [
        "Uid",
        "Gid",
        "Groups",
        "NSpgid",
        "NSsid",
        "Cap",
        "NoNewPrivs",
        "Seccomp",
        "Speculation",
        "Cpus_allowed",
    ];
    const FILES: [&str; 4] = ["limits", "cgroup", "loginuid", "attr/current"];
    const LINKS: [&str; 8] =
        ["exe", "root", "ns/mnt", "ns/net", "ns/ipc", "ns/uts", "ns/user", "ns/pid_for_children"];
    let status = proc::read(tid, "status").unwrap_or_default();
    let is_meant = |line: &&[u8]| LINES.iter().any(|key| line.starts_with(key.as_bytes()));
    (
        status.split(|&byte| byte == b'\n').filter(is_meant).collect::<Vec<_>>().concat(),
        FILES.map(|name| proc::read(tid, name).ok()),
        LINKS.map(|name| proc::link(tid, name).ok()),
        (sched::attributes(tid), sched::io_priority(tid)),
        // This is root for a process that is not dumpable.
        std::fs::metadata(format!("/proc/{tid}/status")).map(|file| file.uid()).ok(),
    )
}
