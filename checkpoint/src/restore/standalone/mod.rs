//! Restores an image on its own, with its own PIDs. Its root is a child of this process.
//!
//! The root starts as an empty process with its PID and its descriptors. What follows is in [`super::family`]. None of
//! the processes runs before [`Restored::release`], and a failure before that leaves no process behind.

pub mod ahead;
mod allocation;
pub(crate) mod changes;
mod child_fds;
pub mod foreground;
mod one_cpu;

pub use super::family::numbers::Numbers;

use super::cleanup::{Cleanup, Created};
use super::descriptors::inside::{open_by_path, open_inside, path_to_own};
use super::family::{self, Family, Hooks};
use super::memory::huge;
use super::memory::objects::{Objects, Source};
use super::shell::{self, is_zombie, taken};
use super::tasks::clocks::{self, Clocks};
use super::tasks::process_settings;
use super::{FileSource, RebuildOptions, RestoreError, table};
use crate::gpu::Gpus;
use crate::holder::Held;
use crate::image::objects::ObjectKey;
use crate::image::sockets::{Peer, SocketImage};
use crate::image::stream::StreamReader;
use crate::image::{FileKind, MappedFile, ProcessImage};
use crate::inspect::{self, relations, shares};
use crate::series::copies::Copies;
use crate::tracee::Tracee;
use changes::Changes;
use foreground::Foreground;
use linux::proc::status::Status;
use linux::wait;
use nix::errno::Errno;
use nix::sys::prctl::{set_child_subreaper, set_pdeathsig};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, setpgid, setsid};
use one_cpu::OneCpu;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{IsTerminal, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

/// Options of a restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Standalone {
    /// The root outlives this process: it gets a session of its own, and no signal at its parent's death.
    pub detach: bool,
    /// The root does not get this program's standard input (an image comes through it).
    pub no_input: bool,
    /// Mapped files need not be the very files that were mapped.
    pub other_files: bool,
    /// The CPU need not have all that the image's had.
    pub other_cpu: bool,
    /// Files that the processes read may have changed since the dump.
    pub changed_files: bool,
    /// Files that the processes write, and that have grown since the dump, are set back to their length then.
    pub truncate_outputs: bool,
    /// The image was restored before: its processes may have gone on since it was made.
    pub again: bool,
    /// The processes are ended before they run.
    pub is_trial: bool,
    /// The processes stay in this program's control groups. Their old ones may be another job's by now.
    pub own_groups: bool,
    /// The root is there already, as an empty task with these clocks. Only so can it be PID 1.
    pub empty_root: Option<Clocks>,
}

/// Longest wait for the end of processes that were killed.
const END_LIMIT: Duration = Duration::from_secs(5);

/// Rebuilt processes that have not run yet. Dropped, they are ended.
pub struct Restored {
    /// The processes, parents first.
    tracees: Vec<Tracee>,
    /// For each process its PID, and whether it is to stand stopped.
    stops: Vec<(i32, bool)>,
    clocks: Clocks,
    /// Things that were made for the processes, and stay when they run.
    cleanup: [Cleanup; 3],
    /// The holder that has kept the processes' connections.
    held: Option<Held>,
    changes: Changes,
    /// Dropped when the processes run, which frees the copies of their GPU memory.
    gpus: Gpus,
}

/// Rebuilds the processes whose states have been read from `stream` (parents before their children),
/// with the memory that follows. `copies`: those of the checkpoint, if the image is one.
pub fn rebuild<R: Read>(
    images: &mut [ProcessImage],
    stream: &mut StreamReader<R>,
    how: Standalone,
    copies: Option<&Copies>,
    renumbered: &Numbers,
) -> Result<Restored, RestoreError> {
    rebuild_in(images, stream, (how, copies), None, renumbered)
}

fn rebuild_in<R: Read>(
    images: &mut [ProcessImage],
    stream: &mut StreamReader<R>,
    (how, copies): (Standalone, Option<&Copies>),
    placed: Option<ahead::Placed>,
    renumbered: &Numbers,
) -> Result<Restored, RestoreError> {
    let mut there = made_ahead(placed.as_ref());
    there.extend(how.empty_root.and(images.first()).map(|root| root.pid));
    check_family(images, &there)?;
    crate::image::streams::Streams::of_table(&images[0].files).name_in(images);
    allocation::fit(images, how.own_groups);
    let changes = Changes::find(images, how, copies)?;
    changes.follow_ends(images);
    linux::rlimit::raise_files();
    huge::check_room(images)?;
    if placed.is_none() {
        Gpus::check_host_memory(images)?;
    }
    let objects = Objects::receive(stream)?;
    objects.check(images)?;
    // A process that loses its parent on the way becomes a child of this one, which waits for it (prctl(2)).
    set_child_subreaper(true).map_err(|errno| RestoreError::file("PR_SET_CHILD_SUBREAPER", errno))?;
    rebuild_all(images, stream, how, objects, changes, placed, renumbered).inspect_err(|_| reap_orphans())
}

fn made_ahead(placed: Option<&ahead::Placed>) -> BTreeSet<i32> {
    placed.iter().flat_map(|(tasks, _)| tasks.made()).map(|(pid, _)| pid).collect()
}

fn rebuild_all<R: Read>(
    images: &[ProcessImage],
    stream: &mut StreamReader<R>,
    how: Standalone,
    objects: Objects,
    mut changes: Changes,
    placed: Option<ahead::Placed>,
    renumbered: &Numbers,
) -> Result<Restored, RestoreError> {
    let files = Cleanup::default();
    changes.begin_anew(images, &files)?;
    images.iter().try_for_each(|image| table::check(&image.files))?;
    let empty = made_ahead(placed.as_ref());
    let shared = table::make_shared(images, &objects, &empty)?;
    let mut put_back = changes::put_back(images)?;
    for path in &put_back {
        files.add(Created::Name(OsStr::from_bytes(path).into()));
    }
    put_back.extend(changes.gone.iter().filter(|path| changes.copied.contains_key(*path)).cloned());
    let objects = Some(objects);
    let mut here = LocalFiles { shared, how, empty, objects, put_back, segments: Cleanup::default() };
    let cpu = OneCpu::take(images.len());
    let (clocks, mut family) = match placed {
        Some((tasks, prefills)) => {
            // Only one copy ever runs, so no memory is wiped.
            let options =
                RebuildOptions { affinity: !cpu.is_taken(), wipe: false, ..RebuildOptions::standalone() };
            (Clocks::GoOn, tasks.into_family(prefills, images, [options; 2])?)
        }
        None => {
            let (clocks, root) = match how.empty_root {
                Some(clocks) => (clocks, images[0].pid),
                None => {
                    let (clocks, _for_children) = clocks::continue_from(&images[0])?;
                    (
                        clocks,
                        shell::spawn(images[0].pid, &images[0].files, |keep| here.set_up_root(images, keep))?,
                    )
                }
            };
            let root = Tracee::freeze(root).inspect_err(|_| {
                let _ = wait::kill(root, libc::SIGKILL);
            })?;
            let pid = root.pid();
            // The root has another parent than before, which is gone if the root outlives this program.
            let go_on = clocks == Clocks::GoOn;
            let affinity = !cpu.is_taken();
            let of_others = RebuildOptions {
                cpu: !how.other_cpu,
                clocks: go_on,
                affinity,
                ..RebuildOptions::standalone()
            };
            let of_root = RebuildOptions { pdeathsig: !how.detach, ..of_others };
            let family = Family::of(images, root, [of_root, of_others]).inspect_err(|_| {
                let _ = wait::kill(pid, libc::SIGKILL);
            })?;
            (clocks, family)
        }
    };
    family.forget_parent_death()?;
    if how.empty_root.is_some() {
        family.furnish_root(&mut here)?;
    }
    family.fill(stream, &mut here)?;
    family.finish(&mut here, renumbered)?;
    let tracees = family.into_tracees();
    cpu.release(images, &tracees);
    let put_back = here.put_back.iter().map(|path| String::from_utf8_lossy(path));
    let mut notes: Vec<String> =
        put_back.map(|path| format!("the file {path} was gone, and is there again as it was")).collect();
    notes.extend(
        images.iter().zip(&tracees).flat_map(|(image, tracee)| process_settings::lost(tracee.pid(), image)),
    );
    let is_lost = |socket: &SocketImage| socket.peer == Peer::Lost;
    let was_held = !images[0].supplement.holder.is_empty() && here.shared.held.is_none();
    if was_held && images[0].files.sockets.iter().any(is_lost) {
        notes.push("its TCP connections with others have ended: the process that kept them is gone".into());
    }
    notes.dedup();
    changes.notes.append(&mut notes);
    let mut restored = Restored {
        tracees,
        stops: images.iter().map(|image| (image.pid, image.signals.stopped_by.is_some())).collect(),
        clocks,
        cleanup: [here.segments, here.shared.names, files],
        held: here.shared.held,
        changes,
        gpus: Gpus::default(),
    };
    restored.gpus = Gpus::restore(images, &mut restored.tracees, stream, how.is_trial)?;
    Ok(restored)
}

/// Files and objects that this program gives to the processes.
struct LocalFiles {
    shared: table::SharedFiles,
    how: Standalone,
    /// The PIDs of the tasks that were made ahead, which have no descriptors.
    empty: BTreeSet<i32>,
    /// Objects of the image, until they are sealed.
    objects: Option<Objects>,
    /// Mapped files that were gone, and have been made again.
    put_back: Vec<Vec<u8>>,
    /// System V segments of the image that stay.
    segments: Cleanup,
}

impl LocalFiles {
    /// Prepares the root. Runs in the new process.
    fn set_up_root(&self, images: &[ProcessImage], keep: i32) -> Result<(), RestoreError> {
        let failed = |what: &'static str| move |errno| RestoreError::file(what, errno);
        set_pdeathsig(Signal::SIGKILL).map_err(failed("PR_SET_PDEATHSIG"))?;
        join_group(&images[0], self.how)?;
        if images[0].sid == images[0].pid {
            self.shared.terminals.control(images[0].sid)?;
        }
        table::build(&images[0].files, &self.shared.given[0], self.how.no_input, keep)?;
        if images[0].supplement.container.is_some() {
            // The restorer's working directory is outside of the container.
            nix::unistd::chdir("/").map_err(failed("entering its container"))?;
        }
        Ok(())
    }
}

impl Hooks for LocalFiles {
    fn give_files(
        &mut self,
        who: usize,
        images: &[ProcessImage],
        child: &mut Tracee,
    ) -> Result<(), RestoreError> {
        let files = &images[who].files;
        let parent = images.iter().find(|parent| parent.pid == images[who].ppid);
        let parent = parent.filter(|_| !self.empty.contains(&images[who].pid));
        let kept = parent.map(|parent| child_fds::inherited(files, &parent.files)).unwrap_or_default();
        let complete = files.fds.iter().all(|fd| kept.contains(&fd.fd));
        let opened =
            (!complete).then(|| table::Opened::of(files, &self.shared.given[who], self.how.no_input));
        child_fds::take(child, files, &kept, opened.transpose()?.as_ref())
    }

    fn session_made(&mut self, session: i32, leader: &mut Tracee) -> Result<(), RestoreError> {
        self.shared.terminals.control_inside(session, leader)
    }

    fn all_are_filled(&mut self) -> Result<(), RestoreError> {
        if let Some(objects) = self.objects.take() {
            self.segments = objects.seal()?;
        }
        Ok(())
    }
}

/// Opens mapped files by their paths; a file that took another's place would be wrong code or data.
impl FileSource for LocalFiles {
    fn object(&mut self, key: ObjectKey) -> Result<Source, RestoreError> {
        let sealed = || RestoreError::Unfit("memory of an object that is sealed already".into());
        self.objects.as_ref().ok_or_else(sealed)?.source(key)
    }

    fn take_in_to_read(&mut self, tracee: &mut Tracee, ours: i32) -> Result<i32, RestoreError> {
        open_inside(tracee, &path_to_own(ours), false)
    }

    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        let name = |file: &MappedFile| String::from_utf8_lossy(&file.path).into_owned();
        if let Some((file, _)) = files.iter().find(|(file, _)| file.deleted && !self.how.other_files) {
            let why = format!("the mapped file {} had been deleted or replaced", name(file));
            return Err(RestoreError::Unfit(why));
        }
        let fds = open_by_path(tracee, files)?;
        for (&fd, (file, _)) in fds.iter().zip(files) {
            let found = fs::metadata(format!("/proc/{}/fd/{fd}", tracee.pid()))
                .map_err(|source| RestoreError::file(format!("looking at {}", name(file)), source))?;
            // The device tells nothing: it may change at each boot, and `maps` names another one than `stat` on subvolumes.
            let is_right = found.ino() == file.ino || self.put_back.contains(&file.path);
            if !(self.how.other_files || is_right) {
                return Err(RestoreError::Unfit(format!("the mapped file {} has been replaced", name(file))));
            }
        }
        Ok(fds)
    }
}

impl Restored {
    /// Whether the processes' clocks go on.
    pub fn clocks(&self) -> Clocks {
        self.clocks
    }

    /// The PIDs of the processes, in the order of their images.
    pub fn pids(&self) -> Vec<i32> {
        self.tracees.iter().map(Tracee::pid).collect()
    }

    /// Things that are not as they were, a line each.
    pub fn notes(&self) -> &[String] {
        &self.changes.notes
    }

    /// Gives this program's terminal to the processes, as they had theirs. `root` is the first image.
    pub fn take_terminal(&self, root: &ProcessImage) {
        if let Some(terminal) = Foreground::of_this_program() {
            terminal.hand_to(root);
        }
    }

    /// Lets the processes run (or stand stopped, if they were). The root is a child of this process. Gives its PID.
    pub fn release(mut self) -> Result<i32, RestoreError> {
        // If this program is killed before this, none of the processes is left. If it is killed afterwards, all of them
        // run. The time between, when half a tree would be left, is a microsecond a thread.
        self.tracees.iter_mut().try_for_each(Tracee::settle)?;
        self.changes.set_back()?;
        self.tracees.iter_mut().try_for_each(Tracee::outlive)?;
        self.cleanup.iter().for_each(Cleanup::keep);
        if let Some(held) = self.held.take() {
            held.taken();
        }
        // Children come first: a process that waits for a child finds it at work.
        while let Some(tracee) = self.tracees.pop() {
            let (pid, stops) = self.stops[self.tracees.len()];
            tracee.release()?;
            if stops {
                await_stop(pid);
            }
        }
        let _ = set_child_subreaper(false);
        Ok(self.stops[0].0)
    }
}

impl Drop for Restored {
    fn drop(&mut self) {
        if self.tracees.is_empty() {
            return;
        }
        self.gpus.abandon();
        self.gpus = Gpus::default();
        // Half of a program must not run. Processes that have been released already become children of this one.
        family::end(std::mem::take(&mut self.tracees));
        reap_orphans();
    }
}

/// Waits until a process has stopped. Its parent is released after it, and must find it stopped already.
fn await_stop(pid: i32) {
    let deadline = Instant::now() + END_LIMIT;
    let pid = linux::proc::live_tid(pid);
    while Status::read(pid).is_ok_and(|status| status.state() != 'T') && Instant::now() < deadline {
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Ends and reaps the processes that killed ones have left to this program. It has no other children.
fn reap_orphans() {
    let deadline = Instant::now() + END_LIMIT;
    while Instant::now() < deadline {
        for child in inspect::tree::children(std::process::id() as i32) {
            let _ = wait::kill(child, libc::SIGKILL);
        }
        match wait::any_child(libc::__WALL) {
            Ok(Some(_)) => {}
            Ok(None) => std::thread::sleep(Duration::from_micros(200)),
            Err(_) => break,
        }
    }
    let _ = set_child_subreaper(false);
}

/// Fails if the processes of an image contradict each other, or cannot be restored here.
fn check_family(images: &[ProcessImage], made_ahead: &BTreeSet<i32>) -> Result<(), RestoreError> {
    let unfit = |what: &str| Err(RestoreError::inconsistent(what));
    let Some(root) = images.first() else { return unfit("there is no process in it") };
    if root.ppid != 0 {
        return unfit("its first process has a parent in it");
    }
    let mut ids = BTreeSet::new();
    for (index, image) in images.iter().enumerate() {
        super::check::check_image(image)?;
        check_standalone(image)?;
        if index > 0 && !images[..index].iter().any(|other| other.pid == image.ppid) {
            return unfit("a process comes before its parent");
        }
        for id in ids_of(image) {
            if id <= 0 || !ids.insert(id) {
                return unfit("two processes or threads have one number");
            }
        }
        // A zombie may be the last owner of the PID. It is soon gone, and the restore waits for that.
        let pids = image.zombies.iter().map(|zombie| zombie.pid).chain([image.pid]);
        if let Some(id) = pids.into_iter().find(|&id| !made_ahead.contains(&id) && !is_zombie(id)) {
            return Err(taken(id));
        }
    }
    check_shares(images)?;
    let mut blockers = Vec::new();
    shares::in_image(images, &mut blockers);
    relations::blockers(&relations::of_images(images), &inspect::tree::in_use, &mut blockers);
    match blockers.first() {
        Some(blocker) => Err(RestoreError::Unfit(blocker.what.clone())),
        None => Ok(()),
    }
}

/// Fails unless each process that shares something names the first process that has it, and has the same of it.
fn check_shares(images: &[ProcessImage]) -> Result<(), RestoreError> {
    for (at, image) in images.iter().enumerate() {
        for (kind, &(with, ..)) in image.shares.each().iter().enumerate().filter(|(_, one)| one.0 != 0) {
            let first = images[..at].iter().find(|other| other.pid == with);
            let is_first = |other: &&ProcessImage| other.shares.each()[kind].0 == 0;
            let is_same = |other: &&ProcessImage| {
                (image.shares.files != with || image.files.fds == other.files.fds)
                    && (image.shares.fs != with || image.fs == other.fs)
                    && (image.shares.memory != with || image.mm.vmas.len() == other.mm.vmas.len())
            };
            if !first.filter(is_first).is_some_and(|other| is_same(&other)) {
                return Err(RestoreError::inconsistent("what a process shares with another"));
            }
        }
    }
    Ok(())
}

/// The numbers that a process needs, its own PID first.
fn ids_of(image: &ProcessImage) -> impl Iterator<Item = i32> {
    let zombies = image.zombies.iter().map(|zombie| zombie.pid);
    let threads = image.threads.iter().skip(1).map(|thread| thread.tid);
    std::iter::once(image.pid).chain(zombies).chain(threads)
}

/// The numbers that a process has, or names as those of its group and session.
pub fn numbers_of(image: &ProcessImage) -> impl Iterator<Item = i32> {
    let related = image.zombies.iter().flat_map(|zombie| [zombie.pgid, zombie.sid]);
    ids_of(image).chain([image.pgid, image.sid]).chain(related)
}

/// Fails if a PID or TID is not positive, or a thread's TID is in use.
fn check_standalone(image: &ProcessImage) -> Result<(), RestoreError> {
    if image.pid <= 0 || image.threads.iter().any(|thread| thread.tid <= 0) {
        return Err(RestoreError::inconsistent("a PID is not positive"));
    }
    // Signal 0 finds a thread too, and takes a tenth of the time of a look into `/proc`.
    let is_free = |tid| kill(Pid::from_raw(tid), None) == Err(Errno::ESRCH);
    if let Some(thread) = image.threads.iter().skip(1).find(|thread| !is_free(thread.tid)) {
        return Err(taken(thread.tid));
    }
    Ok(())
}

/// Joins a session and a process group, as far as the terminal and the program that waits for this one allow.
pub fn join_group(image: &ProcessImage, how: Standalone) -> Result<(), RestoreError> {
    let has_terminal = image.files.files.iter().any(|file| file.kind == FileKind::Tty);
    let own_session = image.sid == image.pid && !has_terminal;
    let result = if how.detach || own_session {
        setsid().map(drop)
    } else if image.pgid == image.pid && (!std::io::stdin().is_terminal() || foreground::controls_jobs(image))
    {
        setpgid(Pid::from_raw(0), Pid::from_raw(0))
    } else {
        // The root stays in this program's group: the keys of the terminal reach both.
        Ok(())
    };
    result.map_err(|errno| RestoreError::file("joining a process group", errno))
}
