//! Processes that exist before the rest of their state is known. Memory is placed in them while the processes
//! that they are to become still run elsewhere.
//!
//! Each process waits for its orders. Then it makes its descriptors, and those children that have been forked meanwhile.

use super::ancestors::{self, Ancestors};
use super::family::{Family, await_made, hold_still};
use super::files::{self, Given, Sources};
use super::first::First;
use super::protocol::Member;
use super::sessions::Tops;
use anyhow::{Context, Result, bail};
use checkpoint::image::objects::ObjectKey;
use checkpoint::inspect::relations::{Relation, is_older_than_its_parents_session};
use checkpoint::restore::shell::forget_ends_of_children;
use linux::fork::{Side, exit_now, fork};
use linux::{fd, wait};
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::setsid;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::convert::Infallible;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;
use wire::local;
use wire::sandbox::{ProcessIds, Setup};

/// How long the processes may take to start.
const START_LIMIT: Duration = Duration::from_secs(10);

/// The descriptor of the socket by which a process gets its orders. Files may be placed below while the process waits.
pub fn orders_at() -> i32 {
    /// Above the descriptors of most programs. The descriptor table of each waiting process is as long as this number
    /// needs, and the kernel goes through all of it in the freeze.
    const HIGHEST: i32 = 1000;
    // One more descriptor has a place above this one.
    HIGHEST.min(most_descriptors() - 2)
}

/// One more than the highest descriptor that a guest may have here.
pub fn most_descriptors() -> i32 {
    const AT_LEAST: i32 = 64;
    let hard = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(_, hard)| hard);
    i32::try_from(hard).unwrap_or(i32::MAX).max(AT_LEAST)
}

/// The words by which home knows that a second attempt at the move can succeed.
pub const OTHER_RELATIONS: &str = "has got another parent or session while it was followed";

/// A process says this when it and its children exist.
const THERE: &[u8; 1] = b"+";

/// A waiting process, as PID 1 knows it.
pub struct Expected {
    ids: ProcessIds,
    socket: UnixStream,
}

/// Orders for a waiting process. The shared files follow as descriptors.
#[derive(Serialize, Deserialize)]
struct Orders {
    members: Vec<Member>,
    /// The index of the process among the members.
    who: usize,
    /// PIDs of all processes that exist already.
    expected: Vec<i32>,
    /// PIDs of the process' children that have been killed, as they are not wanted any more.
    gone: Vec<i32>,
    /// The numbers under which PID 1 has the objects.
    objects: Vec<(ObjectKey, i32)>,
    /// Shared files, each by three indices: its process, its place in that process' table, its place among
    /// the files that follow.
    given: Vec<(usize, usize, usize)>,
    files: usize,
}

/// Makes processes that wait for their orders, and their ancestors.
pub fn make(
    announced: &[ProcessIds],
    setup: &Setup,
    first: Option<First>,
) -> Result<(Vec<Expected>, Option<Ancestors>)> {
    for (at, ids) in announced.iter().enumerate() {
        let known = ids.ppid == 0 || announced[..at].iter().any(|other| other.pid == ids.ppid);
        if ids.pid <= i32::from(first.is_none())
            || !known
            || announced[..at].iter().any(|other| other.pid == ids.pid)
        {
            bail!("there cannot be a guest with PID {} whose parent is {}", ids.pid, ids.ppid);
        }
    }
    let pairs: std::io::Result<Vec<_>> = announced.iter().map(|_| UnixStream::pair()).collect();
    let (ours, theirs): (Vec<UnixStream>, Vec<UnixStream>) =
        pairs.context("cannot make pairs of sockets")?.into_iter().unzip();
    let waiting = Waiting::of(announced, setup, (ours, theirs));
    let ancestors = match first {
        Some(first) => Some(first.announce(announced, &waiting.sockets.borrow().1)?),
        None => ancestors::make(setup, &|| waiting.tops.fork_first(&|who| waiting.spawn(who)))?,
    };
    let (ours, theirs) = waiting.sockets.take();
    drop(theirs);
    let expected = announced.iter().zip(ours).map(|(&ids, socket)| Expected { ids, socket });
    let expected = expected.map(Expected::await_there).collect::<Result<_>>()?;
    Ok((expected, ancestors))
}

/// Has the caller wait as the first of these processes, and make the others. It returns only after a failure.
pub fn wait_as_first(announced: &[ProcessIds], setup: &Setup, sockets: Vec<UnixStream>) -> Result<()> {
    let Err(error) = Waiting::of(announced, setup, (Vec::new(), sockets)).wait_as(0);
    Err(error)
}

/// The processes that are to be made.
struct Waiting<'a> {
    announced: &'a [ProcessIds],
    setup: &'a Setup,
    tops: Tops,
    /// PID 1's ends of the sockets, and the processes' ends.
    sockets: RefCell<(Vec<UnixStream>, Vec<UnixStream>)>,
}

impl<'a> Waiting<'a> {
    fn of(
        announced: &'a [ProcessIds],
        setup: &'a Setup,
        sockets: (Vec<UnixStream>, Vec<UnixStream>),
    ) -> Waiting<'a> {
        let tops = Tops::of(&announced.iter().map(relation).collect::<Vec<_>>(), &[], setup);
        Waiting { announced, setup, tops, sockets: RefCell::new(sockets) }
    }

    fn spawn(&self, who: usize) -> Result<()> {
        let pid = self.announced[who].pid;
        match fork(0, Some(pid)).with_context(|| format!("cannot make a process with PID {pid}"))? {
            Side::Parent(_) => Ok(()),
            Side::Child => {
                let Err(error) = self.wait_as(who);
                tracing::error!("{error:#}");
                if let Some(socket) = self.sockets.borrow().1.get(who) {
                    tell_failure(socket, &error);
                }
                exit_now(1)
            }
        }
    }

    fn wait_as(&self, who: usize) -> Result<Infallible> {
        hold_still(self.tops.is_fostered(who))?;
        let me = relation(&self.announced[who]);
        let children = self.announced.iter().enumerate().filter(|(_, ids)| ids.ppid == me.pid);
        let (older, younger): (Vec<_>, Vec<_>) =
            children.partition(|(_, ids)| is_older_than_its_parents_session(&relation(ids), &me));
        older.into_iter().try_for_each(|(child, _)| self.spawn(child))?;
        if me.ppid == 0 {
            ancestors::take_place(&self.announced[who], !self.setup.ancestors.is_empty());
        } else if me.sid == me.pid {
            setsid().context("cannot make a session")?;
        }
        younger.into_iter().try_for_each(|(child, _)| self.spawn(child))?;
        self.tops.fork_for(me.pid, &|who| self.spawn(who))?;
        forget_ends_of_children().context("cannot take SIGCHLD")?;
        // The ends of the other processes are to close with them.
        let (_, mut theirs) = self.sockets.take();
        let socket = theirs.swap_remove(who);
        drop(theirs);
        let moved = fcntl(&socket, FcntlArg::F_DUPFD_CLOEXEC(orders_at()))
            .context("its limit of open files is too low");
        let moved = moved.inspect_err(|error| tell_failure(&socket, error))?;
        drop(socket);
        let socket = UnixStream::from(fd::own(moved));
        // Names are looked up at home, a directory at a time. If the process stays in this directory, the
        // freeze is spared that.
        let _ = nix::unistd::chdir(&homefs::directory_path(&self.setup.token, me.pid));
        (&socket).write_all(THERE).context("PID 1 does not listen")?;
        // From here on, standard error may be the job's, so nothing is logged. PID 1 reports the failure.
        let Err(_) = await_orders(socket, self.setup);
        exit_now(1)
    }
}

/// Tells PID 1 the reason why a process is not there.
fn tell_failure(mut socket: &UnixStream, error: &anyhow::Error) {
    let _ = socket.write_all(format!("{error:#}").as_bytes());
}

fn relation(ids: &ProcessIds) -> Relation {
    Relation { pid: ids.pid, ppid: ids.ppid, pgid: ids.pgid, sid: ids.sid, ended: false }
}

fn await_orders(socket: UnixStream, setup: &Setup) -> Result<Infallible> {
    let orders: Orders = local::receive(&socket, None)?.context("PID 1 has nothing to say")?;
    let Orders { members, who, expected, gone, objects, given, files } = orders;
    for child in gone {
        let _ = wait::child(child);
    }
    let received = local::receive_files(&socket, files).context("receiving shared files")?;

    let given = Given::received(received, &given, members.len())?;
    let objects = objects.into_iter().collect();
    let with_names = files::have_names(members.iter().map(|member| &member.files));
    let sources = Sources::new(setup, &objects, with_names);
    let family = Family::of(&members, sources, &given, &expected);
    family.become_leader(who, OwnedFd::from(socket))
}

impl Expected {
    fn await_there(self) -> Result<Expected> {
        let mut said = [0; 512];
        self.socket.set_read_timeout(Some(START_LIMIT)).context("a socket without a time limit")?;
        let why = loop {
            match (&self.socket).read(&mut said) {
                Ok(0) => break "it has ended, see the log of migd there".into(),
                Ok(length) if said[..length] == *THERE => return Ok(self),
                Ok(length) => break String::from_utf8_lossy(&said[..length]).into_owned(),
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => break format!("it has not answered within {START_LIMIT:?}: {error}"),
            }
        };
        bail!("the process with PID {} could not be made: {why}", self.ids.pid)
    }
}

/// Kills the processes that have ended at the source meanwhile. Returns the PIDs of the others.
pub fn match_with(expected: &[Expected], members: &[Member]) -> Result<Vec<i32>> {
    let mut there = Vec::with_capacity(expected.len());
    let is_zombie = |pid| members.iter().flat_map(|member| &member.zombies).any(|zombie| zombie.pid == pid);
    let is_leader = |pid| {
        expected.iter().any(|Expected { ids, .. }| ids.pid != pid && [ids.pgid, ids.sid].contains(&pid))
    };
    for Expected { ids, .. } in expected {
        match members.iter().find(|member| member.pid == ids.pid) {
            Some(member) if (member.ppid, member.sid) == (ids.ppid, ids.sid) => there.push(ids.pid),
            Some(_) => bail!("process {} {OTHER_RELATIONS}", ids.pid),
            // Its zombie could not get the number of a group or session.
            None if is_zombie(ids.pid) && is_leader(ids.pid) => {
                bail!("process {} {OTHER_RELATIONS}", ids.pid)
            }
            None => {
                let _ = wait::kill(ids.pid, libc::SIGKILL);
                if ids.ppid == 0 {
                    let _ = wait::child(ids.pid);
                }
            }
        }
    }
    Ok(there)
}

/// Gives each process its orders, and waits until they are carried out.
pub fn tell(expected: &[Expected], family: &Family<'_>) -> Result<()> {
    let (files, given) = family.given.to_send();
    let is_there = |pid: i32| family.expected.contains(&pid);
    let wanted: Vec<&Expected> = expected.iter().filter(|one| is_there(one.ids.pid)).collect();
    for one in &wanted {
        let who = family.members.iter().position(|member| member.pid == one.ids.pid);
        let gone = expected.iter().map(|other| other.ids);
        let gone = gone.filter(|ids| ids.ppid == one.ids.pid && !is_there(ids.pid)).map(|ids| ids.pid);
        let orders = Orders {
            members: family.members.to_vec(),
            who: who.context("a process that is nobody")?,
            expected: family.expected.to_vec(),
            gone: gone.collect(),
            objects: family.sources.objects.iter().map(|(&key, &number)| (key, number)).collect(),
            given: given.clone(),
            files: files.len(),
        };
        local::send(&one.socket, &orders).context("cannot tell a guest's process what it will have")?;
        local::send_files(&one.socket, &files).context("cannot send shared files")?;
    }
    for one in wanted {
        one.socket.set_read_timeout(None).context("a socket without a time limit")?;
        await_made(one.ids.pid, &one.socket)?;
    }
    Ok(())
}

/// Makes all processes. Returns the PIDs of those that are children of this process or of an ancestor.
pub fn complete(
    members: &[Member],
    expected: Vec<Expected>,
    setup: &Setup,
    objects: &files::Objects,
    ancestors: &mut Option<Ancestors>,
) -> Result<Vec<i32>> {
    let objects = files::numbers(objects);
    let with_names = files::have_names(members.iter().map(|member| &member.files));
    let sources = Sources::new(setup, &objects, with_names);
    for (index, member) in members.iter().enumerate() {
        files::check(&member.files)?;
        let known = member.ppid == 0 || members[..index].iter().any(|other| other.pid == member.ppid);
        if member.pid <= 0 || member.pid == setup.helper() || !known {
            bail!("the image is not consistent: a process without a parent");
        }
    }
    let there = match_with(&expected, members)?;

    let given = files::open_shared(members, sources)?;
    let family = Family::of(members, sources, &given, &there);
    let made = tell(&expected, &family);
    let fork_all = || family.tops.fork_first(&|who| family.spawn(who));
    let forked = made.and_then(|()| match ancestors {
        None if family.tops.need_ancestors() => {
            ancestors::make(setup, &fork_all).map(|made| *ancestors = made)
        }
        _ => fork_all(),
    });
    drop(given);
    forked.map(|()| members.iter().filter(|member| member.ppid == 0).map(|member| member.pid).collect())
}
