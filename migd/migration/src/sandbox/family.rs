//! The guests' processes, each made by its parent, with their sessions and groups.
//!
//! PID 1 opens the files that several processes share before it makes the processes, which inherit them. So
//! each is one open file description, with one position. A process makes its children before it gives up what
//! they inherit. It makes them before or after it makes its session, as they are members of the old session
//! or the new.

use super::ancestors;
use super::files::{self, Given, Sources};
use super::protocol::Member;
use super::sessions::Tops;
use anyhow::{Context, Result, bail};
use checkpoint::deputy::groups::{self, Joiner};
use checkpoint::image::ZombieImage;
use checkpoint::inspect::relations::{Relation, is_older_than_its_parents_session};
use checkpoint::restore::numbers::set_aside;
use checkpoint::restore::shell::{forget_ends_of_children, leave_zombie};
use checkpoint::tracee::Tracee;
use linux::fork::{Side, exit_now, fork};
use linux::wait;
use nix::fcntl::OFlag;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::unistd::{pause, pipe2, setsid};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use wire::sandbox::ProcessIds;

/// Longest text of a child's failure, bytes.
const MAX_TEXT: u64 = 8 << 10;

/// A child says this when it and its descendants are made.
const MADE: &[u8] = b"made";

/// Waits until a process says that it and its descendants are made.
pub(super) fn await_made(child: i32, told: impl Read) -> Result<i32> {
    let mut text = Vec::new();
    let read = told.take(MAX_TEXT).read_to_end(&mut text);
    if read.is_ok() && text == MADE {
        return Ok(child);
    }
    let _ = wait::kill(child, libc::SIGKILL);
    let _ = wait::child(child);
    read.context("cannot hear a guest's process")?;
    match text.is_empty() {
        true => bail!("the guest's process died while its files were opened"),
        false => bail!("{}", String::from_utf8_lossy(&text)),
    }
}

/// Readies a new process: signals that it is sent have to wait until it is filled. It dies with its parent until then,
/// unless it `is_fostered` by one that ends at once.
pub(super) fn hold_still(is_fostered: bool) -> Result<()> {
    if !is_fostered {
        set_pdeathsig(Signal::SIGKILL).context("cannot ask to die with the parent")?;
    }
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::all()), None).context("cannot block signals")
}

pub(super) struct Family<'a> {
    pub members: &'a [Member],
    pub sources: Sources<'a>,
    pub given: &'a Given,
    /// PIDs of the processes that exist already.
    pub expected: &'a [i32],
    pub tops: Tops,
}

impl<'a> Family<'a> {
    pub fn of(
        members: &'a [Member],
        sources: Sources<'a>,
        given: &'a Given,
        expected: &'a [i32],
    ) -> Family<'a> {
        let zombies =
            members.iter().flat_map(|member| member.zombies.iter().map(|zombie| of_zombie(zombie, member)));
        let all: Vec<Relation> = members.iter().map(relation).chain(zombies).collect();
        Family { members, sources, given, expected, tops: Tops::of(&all, expected, sources.setup) }
    }

    fn is_there(&self, who: usize) -> bool {
        self.expected.contains(&self.members[who].pid)
    }

    /// Makes process `who` and its descendants.
    pub fn spawn(&self, who: usize) -> Result<()> {
        let pid = self.members[who].pid;
        let (ours, theirs) = pipe2(OFlag::O_CLOEXEC).context("cannot make a pipe")?;
        match fork(0, Some(pid)).with_context(|| format!("cannot make a process with PID {pid}"))? {
            Side::Child => {
                drop(ours);
                // The parent reports the failure. Standard error may be the job's by then.
                let Err(_) = self.become_leader(who, theirs);
                exit_now(1)
            }
            Side::Parent(child) => {
                drop(theirs);
                await_made(child, File::from(ours)).map(drop)
            }
        }
    }

    /// Runs in the new process: makes its children and its descriptors, reports, and waits to be filled.
    pub fn become_leader(&self, who: usize, told: OwnedFd) -> Result<Infallible> {
        let mut tell = File::from(set_aside(told, &self.members[who].files)?);
        if let Err(error) = self.prepare(who, tell.as_raw_fd()) {
            let text = format!("{error:#}");
            tell.write_all(&text.as_bytes()[..text.len().min(MAX_TEXT as usize)])?;
            return Err(error);
        }
        tell.write_all(MADE)?;
        drop(tell);
        loop {
            pause();
        }
    }

    fn prepare(&self, who: usize, keep: i32) -> Result<()> {
        let member = &self.members[who];
        let (me, was_there) = (relation(member), self.is_there(who));
        if !was_there {
            hold_still(self.tops.is_fostered(who))?;
        }
        let leave_zombies = |older: bool| {
            let is_due = |zombie: &&ZombieImage| {
                is_older_than_its_parents_session(&of_zombie(zombie, member), &me) == older
            };
            member.zombies.iter().filter(is_due).try_for_each(|zombie| {
                let with_orphans = self.tops.leave_zombie(zombie, member.owner.0, &|who| self.spawn(who));
                with_orphans.unwrap_or_else(|| Ok(leave_zombie(zombie, member.owner.0)?))
            })
        };
        leave_zombies(true)?;
        let (older, younger): (Vec<usize>, Vec<usize>) = (who + 1..self.members.len())
            .filter(|&child| self.members[child].ppid == member.pid && !self.is_there(child))
            .partition(|&child| is_older_than_its_parents_session(&relation(&self.members[child]), &me));
        if was_there && !older.is_empty() {
            bail!("a process has joined an older session than its parent's");
        }
        for child in older {
            self.spawn(child)?;
        }
        if was_there {
            // The process is in its session and group already.
        } else if member.ppid == 0 {
            let Member { pid, pgid, sid, .. } = *member;
            let has_ancestors = !self.sources.setup.ancestors.is_empty();
            ancestors::take_place(&ProcessIds { pid, ppid: 0, pgid, sid }, has_ancestors);
        } else if member.sid == member.pid {
            setsid().context("cannot make a session")?;
        }
        leave_zombies(false)?;
        for child in younger {
            self.spawn(child)?;
        }
        self.tops.fork_for(member.pid, &|who| self.spawn(who))?;
        // Pending signals come from the image.
        forget_ends_of_children().context("cannot take SIGCHLD")?;
        files::build(&member.files, &self.given.of[who], self.sources, keep)
    }
}

fn relation(member: &Member) -> Relation {
    Relation { pid: member.pid, ppid: member.ppid, pgid: member.pgid, sid: member.sid, ended: false }
}

fn of_zombie(zombie: &ZombieImage, parent: &Member) -> Relation {
    Relation { pid: zombie.pid, ppid: parent.pid, pgid: zombie.pgid, sid: zombie.sid, ended: true }
}

/// Puts the guests into their groups. One whose number cannot be had here is replaced by a group that its first member leads,
/// and questions about it are reported (`syscalls::install`).
pub fn join_groups(guests: &mut [(ProcessIds, &mut Tracee)]) {
    let first_in = |group| guests.iter().find(|(ids, _)| ids.pgid == group).map_or(0, |(ids, _)| ids.pid);
    // 0 is a group outside of home's PID namespace.
    let groups: Vec<i32> =
        guests.iter().map(|(ids, _)| if ids.pgid > 1 { ids.pgid } else { first_in(ids.pgid) }).collect();
    let joiners = guests.iter_mut().zip(groups).filter(|((ids, _), _)| ids.sid != ids.pid);
    let mut joiners: Vec<Joiner> =
        joiners.map(|((ids, tracee), group)| Joiner { pid: ids.pid, group, tracee }).collect();
    let mut stand_ins = BTreeMap::new();
    for (at, why) in groups::join_all(&mut joiners) {
        let Joiner { pid, group, ref mut tracee } = joiners[at];
        let stand_in = *stand_ins.entry(group).or_insert(pid);
        tracing::debug!(pid, group, stand_in, %why, "a group has another number here");
        if let Err(error) = groups::join(tracee, stand_in) {
            tracing::warn!(pid, group, %error, "a guest is not in its process group");
        }
    }
}
