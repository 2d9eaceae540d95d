//! Makes the orphans among the guests, each in its session. A session is entered only by a fork (setsid(2)).
//!
//! | the session | who forks the orphan |
//! |---|---|
//! | is that of the job's ancestors | a child of the last ancestor, which ends at once |
//! | has a guest in the sandbox | a child of that guest, which ends at once |
//! | is led by a zombie | that one, before it ends |
//! | has lost its leader | a process with the leader's number, which ends at once |
//!
//! The orphan is then a child of PID 1.

use anyhow::{Context, Result, bail};
use checkpoint::image::ZombieImage;
use checkpoint::inspect::relations::Relation;
use checkpoint::restore::shell::end_as;
use linux::fork::{Side, exit_now, fork};
use linux::wait;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{Pid, pipe2, setsid};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use wire::sandbox::Setup;

/// Longest text of a failure, bytes. The text is written at once.
const MAX_TEXT: usize = 4096;

/// The maker of a process whose parent is no guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Forker {
    /// The last of the stand-ins for its ancestors, or PID 1.
    Ancestor,
    /// A passing child of that ancestor.
    Passing,
    /// The guest with this PID, living or a zombie.
    Guest(i32),
    /// A passing leader of this session.
    Leader(i32),
}

/// The processes without a parent among the guests, by those who fork them.
pub struct Tops(BTreeMap<Forker, Vec<usize>>);

impl Tops {
    /// `all`: the guests, followed by their zombies. `there`: the PIDs of those that exist already.
    pub fn of(all: &[Relation], there: &[i32], setup: &Setup) -> Tops {
        let bearer = |&Relation { pid, sid, .. }: &Relation| {
            let is_inherited = setup.ancestors.iter().any(|ids| ids.sid == sid || ids.pid == sid);
            let knows_way =
                |other: &&Relation| other.sid == sid && (other.pid == sid || there.contains(&other.pid));
            let needs_no_session = sid <= 1 || sid == pid || is_inherited;
            match all.iter().find(knows_way) {
                _ if needs_no_session && (pid == setup.root.pid || setup.ancestors.is_empty()) => {
                    Forker::Ancestor
                }
                _ if needs_no_session => Forker::Passing,
                Some(guest) => Forker::Guest(guest.pid),
                None => Forker::Leader(sid),
            }
        };
        let mut tops: BTreeMap<Forker, Vec<usize>> = BTreeMap::new();
        for (who, top) in all.iter().enumerate().filter(|(_, one)| one.ppid == 0 && !there.contains(&one.pid))
        {
            tops.entry(bearer(top)).or_default().push(who);
        }
        Tops(tops)
    }

    /// Whether the ancestors have anybody to fork.
    pub fn need_ancestors(&self) -> bool {
        self.0.keys().any(|bearer| !matches!(bearer, Forker::Guest(_)))
    }

    /// Whether `spawn` is called for this process in one that ends at once.
    pub fn is_fostered(&self, who: usize) -> bool {
        self.0.iter().any(|(bearer, tops)| *bearer != Forker::Ancestor && tops.contains(&who))
    }

    /// Makes the processes that no guest forks. `spawn` makes one, by its place.
    pub fn fork_first(&self, spawn: &dyn Fn(usize) -> Result<()>) -> Result<()> {
        self.0.iter().try_for_each(|(bearer, tops)| {
            let fork_all = || tops.iter().try_for_each(|&who| spawn(who));
            match *bearer {
                Forker::Ancestor => fork_all(),
                Forker::Passing => through(None, &fork_all, &|| exit_now(0)).map(reap),
                Forker::Guest(_) => Ok(()),
                Forker::Leader(session) => through(Some(session), &fork_all, &|| exit_now(0)).map(reap),
            }
        })
    }

    /// Makes the orphans of the calling process, which is the guest `pid` and in its session.
    pub fn fork_for(&self, pid: i32, spawn: &dyn Fn(usize) -> Result<()>) -> Result<()> {
        let Some(tops) = self.0.get(&Forker::Guest(pid)) else { return Ok(()) };
        through(None, &|| tops.iter().try_for_each(|&who| spawn(who)), &|| exit_now(0)).map(reap)
    }

    /// Makes a zombie of `user`'s with its orphans. `None`: it has none, and was not made.
    pub fn leave_zombie(
        &self,
        zombie: &ZombieImage,
        user: u32,
        spawn: &dyn Fn(usize) -> Result<()>,
    ) -> Option<Result<()>> {
        let tops = self.0.get(&Forker::Guest(zombie.pid))?;
        let fork_all = || tops.iter().try_for_each(|&who| spawn(who));
        Some(through(Some(zombie.pid), &fork_all, &|| end_as(zombie, user)).map(drop))
    }
}

/// Calls `fork_all` and `end` in a child, and returns that as a zombie. It leads `session`, and has its number.
fn through(session: Option<i32>, fork_all: &dyn Fn() -> Result<()>, end: &dyn Fn()) -> Result<i32> {
    // The orphans may keep the pipe open.
    let (ours, theirs) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK).context("cannot make a pipe")?;
    let Side::Parent(child) = fork(0, session).context("cannot make the parent of an orphan")? else {
        drop(ours);
        let led = session.map_or(Ok(()), |_| setsid().map(drop).context("cannot make a session"));
        match led.and_then(|()| fork_all()) {
            Ok(()) => end(),
            Err(error) => {
                let text = format!("{error:#}").into_bytes();
                let _ = File::from(theirs).write_all(&text[..text.len().min(MAX_TEXT)]);
            }
        }
        exit_now(1)
    };
    while waitid(Id::Pid(Pid::from_raw(child)), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT)
        == Err(Errno::EINTR)
    {}
    let mut said = [0; MAX_TEXT];
    if let Ok(length @ 1..) = File::from(ours).read(&mut said) {
        reap(child);
        bail!("{}", String::from_utf8_lossy(&said[..length]));
    }
    Ok(child)
}

fn reap(child: i32) {
    let _ = wait::child(child);
}
