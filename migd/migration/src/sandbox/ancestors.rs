//! Stand-ins for the guests' ancestors at home. Each is a process that has the ancestor's PID, and does
//! nothing but tell PID 1 how its children end.
//!
//! So the kernel itself gives the right answers to getppid(2), getpgid(2) and getsid(2), and nothing can
//! interrupt them. A call that is told to a supervisor may fail with `EINTR`, which these calls cannot. The
//! host finds out by itself which of the answers are right (`syscalls::install`), and home is asked for the
//! others.
//!
//! ```text
//! PID 1 ── 871 (a login shell, leads its session) ── 902 (make) ── 917 (the guest's parent) ── 920 the guest
//! ```
//!
//! When the parent ends at home, its stand-in ends too. The kernel then gives the guest to the next process
//! that takes orphans: PID 1, or the ancestor that has taken it at home (`PR_SET_CHILD_SUBREAPER`, which no
//! file of `/proc` tells before).

use anyhow::{Context, Result, bail};
use linux::close_range::close_range;
use linux::fork::{Side, exit_now, fork};
use linux::wait;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::unistd::{Pid, pipe2, setpgid, setsid};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use wire::sandbox::{ProcessIds, Setup};

/// The last ancestor says this when it has its children.
const FORKED: &[u8] = b"born";

/// Longest text of a failure, bytes. The text is written at once.
const MAX_TEXT: usize = 4096;

/// Tells an ancestor to take orphans from now on. It answers with [`TAKES_ORPHANS`] in place of a status.
const TAKE_ORPHANS: Signal = Signal::SIGUSR1;

/// How long an ancestor may take to answer that.
const ORDER_LIMIT_MS: u16 = 1000;

/// Tells an ancestor to end. One that is killed may have waited for a guest, and not yet have told how that one ended.
const LEAVE: Signal = Signal::SIGUSR2;

/// A number that is no status of waitpid(2).
const TAKES_ORPHANS: i32 = -1;

/// Length of the report of an end: PID and status.
const END: usize = 8;

/// The running stand-ins for the guests' ancestors.
pub struct Ancestors {
    /// PIDs of the ancestors, outermost first.
    pids: Vec<i32>,
    /// PID of the guest's parent.
    parent: i32,
    ends: File,
}

/// Has `fork_all` make the guests in the process that is to be their parent: the last of the ancestors, or this
/// process if there are none.
pub fn make(setup: &Setup, fork_all: &dyn Fn() -> Result<()>) -> Result<Option<Ancestors>> {
    let (ends, tell_end) = pipe2(OFlag::O_CLOEXEC).context("cannot make a pipe")?;
    let (forked, tell_forked) = pipe2(OFlag::O_CLOEXEC).context("cannot make a pipe")?;
    let (tell_end, tell_forked) = (File::from(tell_end), File::from(tell_forked));
    let line = Line { setup, fork_all, tell_end: &tell_end, tell_forked: &tell_forked };
    if let Some(result) = line.go_on(0) {
        return result.map(|()| None);
    }
    drop(tell_forked);
    let mut said = [0; MAX_TEXT];
    let length = File::from(forked).read(&mut said).context("cannot hear the guests' parent")?;
    match &said[..length] {
        FORKED => {}
        b"" => bail!("the guests' parent died while it made them"),
        text => bail!("{}", String::from_utf8_lossy(text)),
    }
    let pids: Vec<i32> = setup.ancestors.iter().map(|ids| ids.pid).collect();
    let parent = pids.last().copied().unwrap_or(1);
    Ok(Some(Ancestors { pids, parent, ends: File::from(ends) }))
}

impl Ancestors {
    /// The parent of a guest that is PID 1, which lies outside of its namespace.
    pub fn outside(ends: File) -> Ancestors {
        Ancestors { pids: Vec::new(), parent: 0, ends }
    }

    /// Becomes readable when a child of an ancestor has something to tell.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.ends.as_fd()
    }

    /// Takes PIDs and statuses, as waitpid(2) gives them, of children that have something to tell. There may be more.
    /// `None`: all ancestors are gone.
    pub fn ends(&mut self) -> Option<Vec<(i32, i32)>> {
        let mut bytes = [0; 64 * END];
        // Each report is written at once (pipe(7), PIPE_BUF).
        let length = match self.ends.read(&mut bytes) {
            Ok(0) => return None,
            read => read.unwrap_or(0),
        };
        let (words, _) = bytes[..length].as_chunks::<4>();
        let ends = words.as_chunks::<2>().0.iter();
        Some(ends.map(|pair| (i32::from_le_bytes(pair[0]), i32::from_le_bytes(pair[1]))).collect())
    }

    fn tells_within(&self, limit_ms: u16) -> bool {
        poll(&mut [PollFd::new(self.ends.as_fd(), PollFlags::POLLIN)], limit_ms).is_ok_and(|ready| ready > 0)
    }

    /// Gives the guest the parent that it has at home by now. Returns reports that came meanwhile.
    pub fn replace_parent(&mut self, parent: i32) -> Vec<(i32, i32)> {
        let mut told = Vec::new();
        if parent == self.parent {
            return told;
        }
        if self.pids.contains(&parent) && wait::kill(parent, TAKE_ORPHANS as i32).is_ok() {
            while !told.contains(&(parent, TAKES_ORPHANS)) && self.tells_within(ORDER_LIMIT_MS) {
                let Some(ends) = self.ends() else { break };
                told.extend(ends);
            }
        }
        if self.pids.contains(&self.parent) {
            // The children of the previous parent go to the next process that takes orphans.
            let _ = wait::kill(self.parent, LEAVE as i32);
        }
        self.parent = parent;
        told
    }
}

/// Data that all ancestors need while they are made.
struct Line<'a> {
    setup: &'a Setup,
    fork_all: &'a dyn Fn() -> Result<()>,
    tell_end: &'a File,
    tell_forked: &'a File,
}

impl Line<'_> {
    /// Makes the ancestor number `n`, which makes the next one. `Some`: there are no more ancestors, and the
    /// guests have been made here.
    fn go_on(&self, n: usize) -> Option<Result<()>> {
        let Some(ids) = self.setup.ancestors.get(n) else {
            self.lead_group();
            return Some((self.fork_all)());
        };
        match fork(0, Some(ids.pid)) {
            Ok(Side::Child) => self.live_as(ids, n),
            Ok(Side::Parent(_)) => None,
            Err(errno) => {
                // Home is asked who the parent is.
                tracing::warn!(pid = ids.pid, %errno, "an ancestor of the guests has nobody here");
                self.go_on(n + 1)
            }
        }
    }

    fn live_as(&self, ids: &ProcessIds, n: usize) -> ! {
        let _ = sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::all()), None);
        take_place(ids, true);
        if let Some(result) = self.go_on(n + 1) {
            let text = result.map_or_else(|error| format!("{error:#}").into_bytes(), |()| FORKED.to_vec());
            let mut tell = self.tell_forked;
            let _ = tell.write_all(&text[..text.len().min(MAX_TEXT)]);
        }
        attend(self.tell_end)
    }

    /// Makes a leader for the guest's group, if that is led neither by the guest itself nor by an ancestor.
    fn lead_group(&self) {
        let ProcessIds { pid, pgid, sid, .. } = self.setup.root;
        let leads = |ids: &ProcessIds| ids.pid == pgid;
        if self.setup.ancestors.is_empty()
            || pgid <= 1
            || pgid == pid
            || self.setup.ancestors.iter().any(leads)
        {
            return;
        }
        if let Ok(Side::Child) = fork(0, Some(pgid)) {
            take_place(&ProcessIds { pid: pgid, ppid: 0, pgid, sid }, true);
            attend(self.tell_end)
        }
    }
}

/// Joins the session and the group that a process has at home, if they exist here. A guest without ancestors
/// here stays in the session of PID 1, but not in its group. So its own group is not orphaned, and SIGTSTP
/// stops it (setpgid(2)).
pub fn take_place(ids: &ProcessIds, has_ancestors: bool) {
    let (own, group) = (Pid::from_raw(0), Pid::from_raw(ids.pgid));
    if (has_ancestors || ids.pid == 1) && ids.sid == ids.pid && setsid().is_ok() {
        return;
    }
    let _ = setpgid(own, own);
    if ids.pgid > 1 && ids.pgid != ids.pid {
        // EPERM: there is no such group in this session.
        let _ = setpgid(own, group);
    }
}

/// Waits for children and reports on them, for the rest of an ancestor's life.
fn attend(mut tell_end: &File) -> ! {
    let number = tell_end.as_raw_fd() as u32;
    // Home forgets an open file only when its last user has closed it.
    if number > 3 {
        let _ = close_range(3, number - 1);
    }
    let _ = close_range(number + 1, u32::MAX);
    let awaited = Signal::SIGCHLD | TAKE_ORPHANS | LEAVE;
    let mut tell = |pid: i32, status: i32| {
        let end = [pid.to_le_bytes(), status.to_le_bytes()].concat();
        if tell_end.write_all(&end).is_err() {
            // PID 1 is gone, and everything with it.
            exit_now(0)
        }
    };
    loop {
        while let Ok(Some((pid, status))) = wait::any_child(libc::WUNTRACED | libc::WCONTINUED | libc::__WALL)
        {
            tell(pid, status);
        }
        match awaited.wait() {
            Ok(TAKE_ORPHANS) => {
                let _ = set_child_subreaper(true);
                tell(nix::unistd::getpid().as_raw(), TAKES_ORPHANS);
            }
            Ok(LEAVE) => exit_now(0),
            _ => {}
        }
    }
}
