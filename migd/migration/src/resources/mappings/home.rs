//! Keeps the shared mappings of a subtree that is away in step with home.
//!
//! The pages of such a mapping are in the host's memory. A *rival* is a process elsewhere that can write the file, or that
//! uses it at all if the mapping is writable. The guests run only while there is none:
//!
//! 1. A subtree does not leave, and a guest goes home for its mmap(2), if the file has a rival.
//! 2. A later rival waits in its open ([`super::guard`]) until the host has paused the guests and written their pages back.
//! 3. If it only reads and closes the file soon, the guests go on. Otherwise they come home without running again.
//!
//! Installed files are opened by most programs of a machine. They get a lease of the kernel's instead, which no reader notices.

use super::guard::{FileId, Guard, GuardThread, id_of, link};
use super::messages::{Mapping, Notice, Question};
use super::semaphores;
use crate::error::MoveError;
use crate::job::host_link::HostLink;
use crate::job::{Job, Place};
use crate::preflight::shareable::{Cleared, Shareable};
use crate::preflight::{self, Inventories};
use crate::resources::interface::{Answered, Asked, HomeSide};
use anyhow::Result;
use checkpoint::image::{Backing, ProcessImage};
use checkpoint::inspect::family::Family;
use checkpoint::inspect::mapped_files::{self, blocker, rival, shared_and_read};
use checkpoint::inspect::objects;
use linux::as_user;
use linux::file_lock::{ReadLease, nobody_writes};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::stat::fstat;
use nix::sys::statvfs::fstatvfs;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::parcel::Parcel;
use wire::session::Reply;

/// How long paused guests wait for a reader to close its file, before they come home.
const READER_LIMIT: Duration = Duration::from_millis(500);

/// Guests come home as well if they are paused so many times within [`RETREAT_AGAIN`].
const MOST_PAUSES: usize = 25;

/// Time after which a way home that did not happen is asked for again.
const RETREAT_AGAIN: Duration = Duration::from_secs(5);

/// The files that a subtree has mapped shared. Dropping this lets all rivals in.
#[derive(Default)]
pub struct AtHome {
    /// The processes that had nothing of the subtree's before the freeze, and what it has in the freeze.
    pub cleared: Cleared,
    pub shareable: Shareable,
    thread: Option<GuardThread>,
    leases: BTreeMap<FileId, ReadLease>,
    pause: Option<Pause>,
    /// The beginnings of the last pauses.
    pauses: Vec<Instant>,
    /// When the way home was last asked for.
    retreat: Option<Instant>,
}

/// A pause of the guests for a rival.
struct Pause {
    /// The name of the rival's file.
    name: PathBuf,
    /// When the first rival was let in.
    since: Option<Instant>,
    /// The host has not answered the last order yet.
    is_asking: bool,
}

impl AtHome {
    fn guard(&self) -> Option<Arc<Guard>> {
        self.thread.as_ref()?.guard()
    }

    /// The number of rivals that have come to guarded files before the freeze.
    pub fn early_rivals(&self) -> u64 {
        self.guard().map_or(0, |guard| guard.state().unheld)
    }

    /// Fails while the guests are paused: on another host they would run.
    pub fn may_move_on(&self) -> Result<(), MoveError> {
        let Some(Pause { name, .. }) = &self.pause else { return Ok(()) };
        Err(MoveError::Failed(format!("another process uses its mapped file {}: try again", name.display())))
    }

    /// Takes the lease of an installed file. `false`: the file needs the guard.
    fn lease(&mut self, file: BorrowedFd<'_>) -> bool {
        let Some(id) = id_of(file).ok().filter(|_| checkpoint::inspect::ties::is_installed(&name_of(file)))
        else {
            return false;
        };
        if self.leases.contains_key(&id) {
            return true;
        }
        let is_roots = || fstat(file).is_ok_and(|found| found.st_uid == 0 && found.st_mode & 0o022 == 0);
        match File::open(link(file)).map(|own| ReadLease::take(own.into())) {
            // A lease refuses a writer that does not want to wait, which no user's own file may do.
            Ok(Ok(lease)) if is_roots() => self.leases.insert(id, lease).is_none(),
            // The node is in a user namespace that does not own the file, so none of its processes can write it.
            Ok(Err(Errno::EACCES)) => true,
            _ => false,
        }
    }

    /// Has the guard see who opens a file.
    pub fn guard_mapped(&mut self, job: &Job, file: BorrowedFd<'_>, is_writable: bool) -> io::Result<()> {
        if self.thread.is_none() {
            self.thread = Some(GuardThread::start(job.inbox.sender())?);
        }
        Ok(self.guard().ok_or(Errno::EIO)?.add(file, is_writable)?)
    }

    /// Has later rivals for a file wait. An error says why it cannot be mapped away.
    fn protect(&mut self, job: &Job, file: BorrowedFd<'_>, is_writable: bool) -> Result<Mapping, String> {
        if !is_writable && self.lease(file) {
            return Ok(Mapping::Leased);
        }
        // At home, the store that finds no room gets a SIGBUS.
        if is_writable && !has_room(file) {
            return Err("a file mapped shared and writable, for whose holes its disk has no room".into());
        }
        self.guard_mapped(job, file, is_writable).map_err(|error| {
            format!("a file mapped shared, whose other users cannot be seen without fanotify(7): {error}")
        })?;
        self.guard().inspect(|guard| guard.state().is_armed = true);
        Ok(Mapping::Guarded)
    }

    /// Protects the files that a frozen subtree maps shared, or refuses its move. [`AtHome::check_outsiders`] finds the present
    /// rivals of the writable mappings.
    fn protect_mapped(&mut self, job: &Job, images: &[ProcessImage]) -> Result<(), MoveError> {
        let family = Family::of(images.iter().map(|image| image.pid).collect());
        let (mut seen, mut blockers) = (BTreeSet::new(), Vec::new());
        for (pid, vma) in images.iter().flat_map(|image| image.mm.vmas.iter().map(|vma| (image.pid, vma))) {
            let writes = mapped_files::named_and_written(vma).is_some() || objects::writes_to_deleted(vma);
            let Backing::File(file) = &vma.backing else { continue };
            if !writes && shared_and_read(vma).is_none()
                || homefs::semaphore_at(&file.path).is_some()
                || !seen.insert((file.dev, file.ino, writes, &file.path))
            {
                continue;
            }
            let link = format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end);
            let opened =
                as_user::open_mapped(link.as_ref(), File::options().read(true)).map_err(MoveError::failed)?;
            if !file.deleted && job.folders.of(&file.path).is_some() {
                // The host's opens of its own mount are no rival's.
                self.guard().inspect(|guard| guard.remove(opened.as_fd()));
                continue;
            }
            let why = match self.protect(job, opened.as_fd(), writes) {
                Ok(Mapping::Guarded) if !writes => rival_of(&family, opened.as_fd(), false)
                    .map(|use_of_it| format!("a file mapped shared, which {use_of_it}")),
                protected => protected.err(),
            };
            blockers.extend(why.map(|why| (pid, blocker(vma, &file.path, &why))));
        }
        match blockers.is_empty() {
            true => Ok(()),
            false => Err(MoveError::Blocked(preflight::of_each(job.top.pid, blockers))),
        }
    }

    /// Decides whether a guest may map the file of this handle shared. `None`: that is possible only at home.
    fn may_map(&mut self, job: &Job, handle: u64) -> Option<Mapping> {
        let (Some(view), Place::Away(away)) = (&job.view, &job.place) else { return None };
        let file = view.handle_file(handle)?;
        // mprotect(2) can make any mapping of such a descriptor writable.
        let is_writable = fcntl(&file, FcntlArg::F_GETFL).ok()? & libc::O_ACCMODE == libc::O_RDWR;
        if linux::semaphore::is_served(file.as_fd()) || is_writable && !view.maps(handle) {
            return None;
        }
        // The guard comes first, so that nobody gets in after the look.
        let mapping = self.protect(job, file.as_fd(), is_writable).ok()?;
        let is_alone = mapping == Mapping::Leased
            || is_writable && view.is_only_open(handle)
            || rival_of(&Family::of(away.pids()), file.as_fd(), is_writable).is_none();
        is_alone.then_some(mapping)
    }

    /// Pauses the guests for rivals, and then lets them go on or brings them home.
    fn attend_rivals(&mut self, job: &mut Job) {
        let (Some(view), Place::Away(away)) = (&job.view, &job.place) else { return };
        let leased = self.leases.values().find(|lease| lease.is_wanted());
        let leased = leased.map(|lease| name_of(lease.as_fd()));
        let guard = self.guard();
        let state = guard.as_ref().map(|guard| guard.state());
        let wanted = || state.iter().flat_map(|state| &state.waiting).filter_map(|open| open.fd());
        let inodes: Vec<u64> = wanted().filter_map(|file| view.shown_inode(file)).collect();
        let name = wanted().next().map(name_of).or(leased.clone());
        let (inside, has_writer) = state.map_or((0, false), |state| (state.inside, state.has_writer));
        let tell = |order: Notice| away.host.notify(order);
        let Some(pause) = &mut self.pause else {
            let Some(name) = name else { return };
            self.pause = Some(Pause { name, since: None, is_asking: true });
            self.pauses.retain(|begun| begun.elapsed() < RETREAT_AGAIN);
            self.pauses.push(Instant::now());
            return tell(Notice::Pause(inodes));
        };
        let stays = has_writer
            || leased.is_some()
            || self.pauses.len() >= MOST_PAUSES
            || inside > 0 && pause.since.is_some_and(|since| since.elapsed() > READER_LIMIT);
        let reason = format!("another process uses its mapped file {}", pause.name.display());
        if !pause.is_asking && !inodes.is_empty() {
            pause.is_asking = true;
            tell(Notice::Pause(inodes));
        } else if !pause.is_asking && inside == 0 && leased.is_none() {
            self.pause = None;
            tell(Notice::Resume);
        }
        if stays && self.retreat.is_none_or(|at| at.elapsed() >= RETREAT_AGAIN) {
            self.retreat = Some(Instant::now());
            job.retreat(reason);
        }
    }

    /// Lets rivals in, as the guests are paused.
    fn guests_are_paused(&mut self, job: &Job, files: &[(u64, bool)]) {
        let (Some(view), Some(pause)) = (&job.view, &mut self.pause) else { return };
        (pause.since, pause.is_asking) = (pause.since.or(Some(Instant::now())), false);
        let is_used = |file: BorrowedFd<'_>| {
            let inode = view.shown_inode(file)?;
            files.iter().find(|told| told.0 == inode).map(|told| told.1)
        };
        self.guard().inspect(|guard| guard.admit(is_used));
    }
}

fn rival_of(family: &Family, file: BorrowedFd<'_>, is_writable: bool) -> Option<String> {
    let id = id_of(file).ok().filter(|_| is_writable || !nobody_writes(file))?;
    rival(family, id, is_writable)
}

/// Whether a file's disk has room for the parts of it that were never written. Some file systems tell no size.
fn has_room(file: BorrowedFd<'_>) -> bool {
    let (Ok(found), Ok(disk)) = (fstat(file), fstatvfs(file)) else { return true };
    let holes = (found.st_size as u64).saturating_sub(found.st_blocks as u64 * 512);
    disk.blocks() == 0 || holes <= disk.blocks_available().saturating_mul(disk.fragment_size())
}

fn name_of(file: BorrowedFd<'_>) -> PathBuf {
    std::fs::read_link(link(file)).unwrap_or_default()
}

impl HomeSide for AtHome {
    fn prepare(&mut self, job: &Job, found: &Inventories) -> Result<(), MoveError> {
        self.cleared = self.clear_outsiders(job, Shareable::of_found(found))?;
        Ok(())
    }

    fn leave(&mut self, job: &Job, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        self.shareable =
            Shareable::of(images.iter().map(|image| (image.pid, &image.mm.vmas[..], &image.files)));
        let common = self.shareable.take_common_semaphores(job.top.pid, &self.cleared);
        semaphores::leave_semaphores(job, &common, images)
    }

    fn hold(&mut self, job: &Job, images: &[ProcessImage]) -> Result<(), MoveError> {
        self.protect_mapped(job, images)
    }

    fn seal(&mut self, job: &Job, _: &HostLink, images: &[ProcessImage]) -> Result<(), MoveError> {
        self.check_outsiders(job, images.iter().map(|image| image.pid).collect())
    }

    fn answer(&mut self, job: &mut Job, asked: &Asked<'_>) -> Option<Answered> {
        let Question::MayMap(handle) = asked.question.open()?;
        Some(Ok(Some(Reply::number(self.may_map(job, handle).map_or(0, |how| how as i64)))))
    }

    fn hear(&mut self, job: &mut Job, notice: &Parcel) {
        if let Some(Notice::Paused(files)) = notice.open() {
            self.guests_are_paused(job, &files);
        }
    }

    fn attend(&mut self, job: &mut Job) {
        self.attend_rivals(job);
    }

    fn release(&mut self, _: &mut Job) {
        *self = AtHome::default();
    }
}
