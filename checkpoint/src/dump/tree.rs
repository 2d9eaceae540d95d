//! A process with all its descendants: frozen from the root down, and read as one image.
//!
//! A frozen process makes no more children, so going down from the root finds all descendants. A child that ends on
//! the way stays a zombie, because its parent is already frozen.

use super::memory::pages::for_each_run_with;
use super::memory::{aio, write_back};
use super::pipes::read_pipe;
use super::sockets::backlog::{Backlog, Waiting};
use super::sockets::moving::Passed;
use super::sockets::{self, Connections, InFlight};
use super::{DumpError, Run, Waits, read_states_of, reports, terminals};
use crate::image::inherited::outside;
use crate::image::reports::ReportImage;
use crate::image::shares::SharesImage;
use crate::image::{FileKind, FilesImage, MAX_PROCESSES, MmImage, ProcessImage, ZombieImage};
use crate::inspect::family::Family;
use crate::inspect::pipes::identity;
use crate::inspect::sockets::Others;
use crate::inspect::{self, Blocker, Rules, owners, relations, shares, tree, watches};
use crate::tracee::{Tracee, TraceeError};
use linux::bpf::threads::{self, Thread};
use linux::kcmp::Descriptions;
use linux::namespaces::{inner_group, inner_session};
use linux::proc;
use linux::proc::status::{Stat, Status};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// One living process of a tree.
struct Member {
    tracee: Tracee,
    /// The parent's PID; 0 for the root.
    ppid: i32,
    /// The parent's thread that has the process as a child.
    parent_tid: i32,
    zombies: Vec<ZombieImage>,
    /// The kernel's data of the frozen threads, if there are many.
    seen: Option<Vec<Thread>>,
}

/// A frozen process and its frozen descendants. When this is dropped, all of them run on.
pub struct FrozenTree {
    members: Vec<Member>,
    waits: Waits,
    connections: Connections,
    flight: InFlight,
    others: Others,
    owns_pipes: bool,
}

/// Freezes one process of a tree, given its PID.
pub type Freezer<'a> = dyn FnMut(i32) -> Result<Tracee, TraceeError> + 'a;

impl FrozenTree {
    /// Freezes the process and its descendants. An error leaves all of them running as they were.
    pub fn freeze(root: i32) -> Result<FrozenTree, TraceeError> {
        FrozenTree::freeze_with(&[root], &mut Tracee::freeze)
    }

    /// Freezes the living processes of `seeds` and all their descendants, each by `freezer`. In `seeds`, parents come
    /// before their children; some processes may have lost their parents.
    pub fn freeze_with(seeds: &[i32], freezer: &mut Freezer<'_>) -> Result<FrozenTree, TraceeError> {
        let root = seeds.first().copied().unwrap_or(0);
        let mut looked: Vec<i32> = seeds.iter().flat_map(|&seed| tree::descendants(seed)).collect();
        looked.sort_unstable();
        looked.dedup();
        let mut waits = Waits::look(&looked);
        let mut members: Vec<Member> = Vec::new();
        for &seed in seeds {
            if let Some(tracee) = living(seed, freezer)? {
                members.push(Member { tracee, ppid: 0, parent_tid: 0, zombies: Vec::new(), seen: None });
            }
        }
        if members.is_empty() {
            return Err(TraceeError::Died { tid: root });
        }
        let mut at = 0;
        while at < members.len() {
            let parent = members[at].tracee.process();
            members[at].seen = threads::of_many(parent);
            for (parent_tid, child) in tree::children_of(parent, members[at].seen.as_deref()) {
                if let Some(known) = members.iter_mut().find(|member| member.tracee.process() == child) {
                    (known.ppid, known.parent_tid) = (parent, parent_tid);
                    continue;
                }
                if members.len() + members[at].zombies.len() >= MAX_PROCESSES {
                    return Err(TraceeError::Unfit { pid: root, what: "it has too many descendants" });
                }
                if child == std::process::id() as i32 {
                    return Err(TraceeError::Unfit {
                        pid: root,
                        what: "it has this program as a descendant",
                    });
                }
                match living(child, freezer)? {
                    Some(tracee) => {
                        let zombies = Vec::new();
                        members.push(Member { tracee, ppid: parent, parent_tid, zombies, seen: None })
                    }
                    None => members[at].zombies.extend(zombie(child, parent_tid)),
                }
            }
            at += 1;
        }
        waits.frozen();
        Ok(FrozenTree {
            owns_pipes: false,
            members: parents_first(members),
            waits,
            connections: Connections::default(),
            flight: InFlight::default(),
            others: Others::default(),
        })
    }

    /// PIDs of the living processes, the root first.
    pub fn pids(&self) -> Vec<i32> {
        self.members.iter().map(|member| member.tracee.pid()).collect()
    }

    /// The number under which `/proc` shows a frozen process ([`proc::live_tid`]). `None`: it is not among these.
    pub fn live_tid_of(&self, process: i32) -> Option<i32> {
        self.tracees().find(|tracee| tracee.process() == process).map(Tracee::pid)
    }

    /// Whether the root has children, zombies among them.
    pub fn has_children(&self) -> bool {
        self.members.len() > 1 || self.members.iter().any(|member| !member.zombies.is_empty())
    }

    /// The processes, parents before their children.
    pub fn tracees(&self) -> impl Iterator<Item = &Tracee> {
        self.members.iter().map(|member| &member.tracee)
    }

    pub fn tracees_mut(&mut self) -> impl Iterator<Item = &mut Tracee> {
        self.members.iter_mut().map(|member| &mut member.tracee)
    }

    /// The processes without the rest, in the order of [`Self::tracees`].
    pub fn into_tracees(self) -> Vec<Tracee> {
        self.members.into_iter().map(|member| member.tracee).collect()
    }

    /// Decides about TCP connections with other processes. By default, a process with such connections is refused.
    pub fn set_others(&mut self, others: Others) {
        self.others = others;
    }

    /// Takes all pipes of the processes for their own, as those in a sandbox are. No other process is looked at for them.
    pub fn own_all_pipes(&mut self) {
        self.owns_pipes = true;
    }

    /// Reads everything but memory, including the contents of pipes and sockets between the processes.
    pub fn read(&mut self) -> Result<Vec<ProcessImage>, DumpError> {
        let images = self.read_tables(true)?;
        self.read_contents(images)
    }

    /// The first half of [`Self::read`]: all but the contents of files. `guards`: see [`Self::read_states_but_guards`].
    pub fn read_tables(&mut self, guards: bool) -> Result<Vec<ProcessImage>, DumpError> {
        self.read_each(&Family::of(self.pids()), guards)
    }

    /// The second half of [`Self::read`].
    pub fn read_contents(&mut self, mut images: Vec<ProcessImage>) -> Result<Vec<ProcessImage>, DumpError> {
        let family = Family::of(self.pids());
        terminals::read(&family, &mut images)?;
        let mut flight =
            sockets::read(&family, &mut images, self.others, Rules::Standalone, Waiting::Listed)?;
        flight.settle(&family);
        share_files(&family, &mut images, &mut flight);
        for (image, &pid) in images.iter_mut().zip(family.iter()) {
            watches::mark_spent(pid, &mut image.files);
        }
        read_pipes(&family, &mut images, &mut flight)?;
        images[0].files.in_flight = flight.files.files;
        self.connections = flight.connections;
        Ok(images)
    }

    /// Reads everything but memory and the contents of pipes and sockets, which stay where they are.
    pub fn read_states(&mut self) -> Result<Vec<ProcessImage>, DumpError> {
        self.read_states_with(true)
    }

    /// Like [`Self::read_states`], but without guard pages. A caller that scans all of the memory afterwards finds
    /// most of them itself ([`super::guards`]).
    pub fn read_states_but_guards(&mut self) -> Result<Vec<ProcessImage>, DumpError> {
        self.read_states_with(false)
    }

    fn read_states_with(&mut self, guards: bool) -> Result<Vec<ProcessImage>, DumpError> {
        let family = Family::of(self.pids()).owning_pipes(self.owns_pipes);
        let mut images = self.read_each(&family, guards)?;
        share_files(&family, &mut images, &mut InFlight::default());
        for (image, &pid) in images.iter_mut().zip(family.iter()) {
            watches::mark_spent(pid, &mut image.files);
        }
        Ok(images)
    }

    /// Adds the contents of the pipes that the processes have among themselves to images that [`Self::read_states`] has
    /// read. The contents stay in the pipes.
    pub fn read_pipes(&mut self, images: &mut [ProcessImage]) -> Result<(), DumpError> {
        read_pipes(&self.pids(), images, &mut self.flight)
    }

    /// Reads the sockets that go along with the processes.
    pub fn read_sockets(
        &mut self,
        images: &mut [ProcessImage],
        waiting: Waiting,
        passed: Passed,
    ) -> Result<Backlog, DumpError> {
        let pids = self.pids();
        let (flight, backlog) = sockets::moving::read(&pids, images, waiting, passed)?;
        self.flight = flight;
        if !self.flight.files.files.is_empty() {
            share_files(&pids, images, &mut self.flight);
        }
        Ok(backlog)
    }

    /// This program's copies of the descriptors in flight that [`Self::read_sockets`] has found.
    pub fn flight(&self) -> &FilesImage {
        &self.flight.files
    }

    pub fn flight_mut(&mut self) -> &mut FilesImage {
        &mut self.flight.files
    }

    /// Takes these copies, which are closed with the result.
    pub fn take_flight(&mut self) -> InFlight {
        std::mem::take(&mut self.flight)
    }

    /// Lets each process write back the data that it has written into mapped files ([`write_back::mapped_files`]).
    pub fn write_back(&mut self, images: &[ProcessImage]) -> Result<(), DumpError> {
        let mut each = self.members.iter_mut().zip(images);
        each.try_for_each(|(member, image)| write_back::mapped_files(&mut member.tracee, &image.mm.vmas))
    }

    fn read_each(&mut self, family: &Family, guards: bool) -> Result<Vec<ProcessImage>, DumpError> {
        let tracees =
            self.members.iter_mut().map(|member| (&mut member.tracee, member.seen.take())).collect();
        let mut images = read_states_of(tracees, family, &mut self.waits, guards)?;
        for (image, member) in images.iter_mut().zip(&self.members) {
            image.ppid = member.ppid;
            // The image has PIDs and TIDs as the processes themselves know them.
            let inside = |tid: i32| Status::read(tid).ok()?.inner_id();
            image.parent_tid = if member.ppid == 0 { 0 } else { inside(member.parent_tid).unwrap_or(0) };
            image.zombies = member.zombies.clone();
        }
        // Own PIDs of the processes, by the PIDs that this program knows.
        let processes = self.members.iter().map(|member| member.tracee.process());
        let numbers = processes.zip(family.iter().copied()).zip(images.iter().map(|image| image.pid));
        let inside: BTreeMap<i32, i32> =
            numbers.flat_map(|((process, live_tid), pid)| [(process, pid), (live_tid, pid)]).collect();
        let inside = |pid: i32| inside.get(&pid).copied().unwrap_or(0);
        for (image, shares) in images.iter_mut().zip(shares::of_family(family)) {
            image.ppid = inside(image.ppid);
            image.shares = SharesImage {
                memory: inside(shares.memory),
                files: inside(shares.files),
                fs: inside(shares.fs),
                handlers: inside(shares.handlers),
            };
        }
        for (image, member) in images.iter_mut().zip(&self.members) {
            let live_tids = |pid: i32| (pid != 0 && pid != member.tracee.process()).then(|| inside(pid));
            let files = image.files.files.iter_mut();
            let targets = files.filter_map(|file| match &mut file.kind {
                FileKind::Epoll { targets } => Some(targets),
                _ => None,
            });
            for target in targets.flatten() {
                target.at.0 = live_tids(target.at.0).filter(|&pid| pid != 0).unwrap_or(target.at.0);
            }
        }
        owners::number_inside(family, &mut images);
        share_memory(&mut images);
        self.read_reports(&mut images)?;
        Ok(images)
    }

    /// Records which stops of their children the parents have heard of.
    fn read_reports(&mut self, images: &mut [ProcessImage]) -> Result<(), DumpError> {
        for at in 0..self.members.len() {
            let (parent, inside) = (self.members[at].tracee.process(), images[at].pid);
            let children: Vec<usize> =
                (at + 1..self.members.len()).filter(|&child| self.members[child].ppid == parent).collect();
            let pids: Vec<i32> = children.iter().map(|&child| images[child].pid).collect();
            debug_assert!(children.iter().all(|&child| images[child].ppid == inside));
            let told = reports::untold(&mut self.members[at].tracee, &pids)?;
            for (child, untold) in children.into_iter().zip(told) {
                let stopped = images[child].signals.stopped_by.is_some();
                images[child].report = ReportImage {
                    stop_taken: stopped && untold != Some(reports::STOPPED),
                    continued: !stopped && untold == Some(reports::CONTINUED),
                };
            }
        }
        Ok(())
    }

    /// Calls `each` for the memory of the process at `index` ([`super::for_each_run`]). Pages that it shares with its parent
    /// come as [`Run::Same`].
    pub fn for_each_run<E: From<DumpError>>(
        &self,
        images: &[ProcessImage],
        index: usize,
        each: impl FnMut(Run<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.runs_of(images, index, &images[index].mm, each)
    }

    /// Calls `each` for the memory in the mappings of `mm`.
    fn runs_of<E: From<DumpError>>(
        &self,
        images: &[ProcessImage],
        index: usize,
        mm: &MmImage,
        each: impl FnMut(Run<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let member = &self.members[index];
        let is_whole = || member.tracee.check_alive().map_err(|error| DumpError::from(error).into());
        if images[index].shares.memory != 0 {
            // An earlier process has the same memory, and gives it.
            return is_whole();
        }
        let parent = self.members.iter().position(|parent| parent.tracee.process() == member.ppid);
        let parent = parent.map(|at| (self.members[at].tracee.pid(), &images[at].mm));
        for_each_run_with(&member.tracee, mm, parent, each)?;
        is_whole()
    }

    /// Like [`Self::for_each_run`], but without the ranges in `carried` (in rising order), which the target has
    /// already.
    pub fn for_each_run_outside<E: From<DumpError>>(
        &self,
        images: &[ProcessImage],
        index: usize,
        carried: &[(u64, u64)],
        each: impl FnMut(Run<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mm = MmImage { vmas: outside(&images[index].mm.vmas, carried), ..images[index].mm.clone() };
        self.runs_of(images, index, &mm, each)
    }

    /// Copies of the processes' TCP sockets ([`Connections`]).
    pub fn connections(&self) -> &Connections {
        &self.connections
    }

    /// Takes the copies of the TCP sockets, so that a caller that ends the processes can end the connections too
    /// ([`Connections::abort`]).
    pub fn take_connections(&mut self) -> Connections {
        std::mem::take(&mut self.connections)
    }

    /// Lets all processes run on. Returns the first error after all have been tried.
    pub fn thaw(self) -> Result<(), TraceeError> {
        // The copies go first: otherwise a socket that a process closes would stay open.
        drop((self.connections, self.flight));
        let results: Vec<_> = self.members.into_iter().map(|member| member.tracee.thaw()).collect();
        results.into_iter().collect()
    }

    /// Keeps all threads stopped and forgets the rest; see [`Tracee::into_tids`].
    pub fn into_tids(self) -> Vec<i32> {
        self.members.into_iter().flat_map(|member| member.tracee.into_tids()).collect()
    }
}

/// Gives processes with a common memory the mappings that were found first. By now, each of them has a stub in that
/// memory.
fn share_memory(images: &mut [ProcessImage]) {
    for at in 1..images.len() {
        let (before, rest) = images.split_at_mut(at);
        if let Some(first) = before.iter().find(|image| image.pid == rest[0].shares.memory) {
            rest[0].mm = first.mm.clone();
        }
    }
}

/// Puts every process behind its parent.
fn parents_first(members: Vec<Member>) -> Vec<Member> {
    let (mut sorted, mut rest) = (Vec::with_capacity(members.len()), members);
    while !rest.is_empty() {
        let waiting: Vec<i32> = rest.iter().map(|member| member.tracee.process()).collect();
        let (ready, later): (Vec<Member>, Vec<Member>) =
            rest.into_iter().partition(|member| !waiting.contains(&member.ppid));
        // Processes cannot be each other's parents. Should it seem so, their order stays.
        if ready.is_empty() {
            sorted.extend(later);
            return sorted;
        }
        sorted.extend(ready);
        rest = later;
    }
    sorted
}

/// Freezes a process. `None`: it has ended.
fn living(pid: i32, freezer: &mut Freezer<'_>) -> Result<Option<Tracee>, TraceeError> {
    if !tree::lives(pid) {
        return Ok(None);
    }
    let frozen = match freezer(pid) {
        // The leader has just ended, and other threads live on.
        Err(TraceeError::Died { .. }) if proc::live_tid(pid) != pid => freezer(pid),
        other => other,
    };
    match frozen {
        Ok(tracee) => Ok(Some(tracee)),
        // The process has lost its memory. Soon it is a zombie, or gone if its parent wants no zombies.
        Err(TraceeError::Died { .. }) if ends_soon(pid) => Ok(None),
        Err(_) if !tree::lives(pid) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Limit on the time until an ending process has ended.
const END_LIMIT: Duration = Duration::from_secs(2);

fn ends_soon(pid: i32) -> bool {
    let deadline = Instant::now() + END_LIMIT;
    while tree::lives(pid) {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    true
}

/// Describes a child that has ended. `None`: it is gone, because its parent wants no zombies.
fn zombie(pid: i32, parent_tid: i32) -> Option<ZombieImage> {
    let stat = Stat::read(pid).ok()?;
    let number = |n| stat.number(n).map(|number| number as i32);
    // proc_pid_stat(5): exit_code, exit_signal.
    let inside = |id: i32| Some(Status::read(id).ok()?.inner_id().unwrap_or(id));
    Some(ZombieImage {
        pid: inside(pid)?,
        pgid: inner_group(pid)?,
        sid: inner_session(pid)?,
        status: number(52)?,
        exit_signal: number(38)?,
        parent_tid: inside(parent_tid).unwrap_or(0),
    })
}

/// The descriptor tables of all processes, and that of the descriptors in flight between them, which are this
/// program's copies.
fn tables<'a>(
    pids: &[i32],
    images: &'a mut [ProcessImage],
    flight: &'a mut InFlight,
) -> Vec<(i32, &'a mut FilesImage)> {
    let us = std::process::id() as i32;
    let of_images = pids.iter().copied().zip(images.iter_mut().map(|image| &mut image.files));
    of_images.chain([(us, &mut flight.files)]).collect()
}

/// Numbers the open file descriptions that several of the processes have.
fn share_files(pids: &[i32], images: &mut [ProcessImage], flight: &mut InFlight) {
    /// Holders of one open file description: place of the table, and place of the file in it.
    type Holders = Vec<(usize, usize)>;
    let mut tables = tables(pids, images, flight);
    let mut alike: BTreeMap<(u64, u64, u64, u32), Descriptions<Holders>> = BTreeMap::new();
    for (who, &(pid, ref files)) in tables.iter().enumerate() {
        for (index, (file, fd)) in files.files.iter().zip(files.first_fds()).enumerate() {
            let Some(fd) = fd else { continue };
            let known = alike.entry((file.stat.0, file.stat.1, file.pos, file.flags)).or_default();
            known.of((pid, fd), Vec::new).push((who, index));
        }
    }
    let shared = alike.into_values().flat_map(Descriptions::into_all).filter(|holders| holders.len() > 1);
    for (number, holders) in shared.enumerate() {
        for (who, index) in holders {
            tables[who].1.files[index].shared = number as u32 + 1;
        }
    }
}

/// Reads the contents of each internal pipe once, into the first image.
fn read_pipes(pids: &[i32], images: &mut [ProcessImage], flight: &mut InFlight) -> Result<(), DumpError> {
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    // Processes with a read end come first: the others cannot read the contents.
    for only_readers in [true, false] {
        for (pid, files) in tables(pids, images, flight) {
            let ends: Vec<(u64, u64)> = files
                .files
                .iter()
                .filter(|file| file.kind == (FileKind::Pipe { internal: true }))
                .filter(|file| !only_readers || file.flags as i32 & libc::O_ACCMODE != libc::O_WRONLY)
                .map(identity)
                .collect();
            for id in ends {
                if seen.insert(id) {
                    found.push(read_pipe(pid, files, id)?);
                }
            }
        }
    }
    images[0].files.pipes = found;
    Ok(())
}

/// Reasons why an image that was just read cannot be used after all.
pub fn blockers(images: &[ProcessImage]) -> Vec<Blocker> {
    let mut blockers: Vec<Blocker> =
        images.iter().flat_map(|image| inspect::image_blockers(image, Rules::Standalone)).collect();
    if let Some(what) = images.first().and_then(|root| sockets::refuse_in_flight(&root.files.in_flight)) {
        let what = format!("a descriptor in flight in a socket: {what}");
        blockers.push(Blocker { kind: "fd", what });
    }
    blockers.extend(other_root(images));
    relations::blockers(&relations::of_images(images), &tree::in_use, &mut blockers);
    shares::in_image(images, &mut blockers);
    owners::not_in_image(images, Rules::Standalone, &mut blockers);
    aio::blockers(images, &mut blockers);
    blockers
}

/// Refuses some uses of a chroot. Paths in an image start at this program's root, and a restore opens them before it
/// enters another root.
fn other_root(images: &[ProcessImage]) -> Option<Blocker> {
    let within: Vec<&ProcessImage> = images.iter().filter(|image| image.fs.root != b"/").collect();
    let root = String::from_utf8_lossy(&within.first()?.fs.root).into_owned();
    let named = images.iter().flat_map(|image| &image.files.sockets).any(|socket| socket.file.is_some());
    let why = match within.iter().any(|image| image.shares.fs != 0) {
        true => "that processes share (CLONE_FS)",
        false if named => "beside Unix sockets with names in the file system",
        false => return None,
    };
    Some(Blocker { kind: "namespace", what: format!("its root is {root} (chroot), {why}") })
}
