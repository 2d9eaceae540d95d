//! Keeps other writers away from files that a job writes through memory while it is away.
//!
//! The job's pages are in its host's memory, so it would not see what others write, and would overwrite it. A program that
//! opens such a file for writing therefore waits until the job is home (fanotify(7), `FAN_OPEN_PERM`). Readers do not wait.
//! If the shepherd dies, the kernel lets everybody in.
//!
//! In the same way, any open of a file with a wide lock waits until that is narrow (`wide_locks.rs`).

use super::wide_locks::WideLocks;
use super::{Event, Home, Place};
use crate::inbox::Sender;
use checkpoint::inspect::family::Family;
use homefs::HomeView;
use linux::proc::status::Status;
use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{
    EventFFlags, Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags, Response,
};
use std::cell::RefCell;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How long another writer waits for the job to come home.
const HELD_LIMIT: Duration = Duration::from_secs(300);

/// Time after which a way home that did not happen is asked for again.
const RETREAT_AGAIN: Duration = Duration::from_secs(5);
/// How often writers that wait are looked at, ms.
const LOOK_EVERY_MS: u16 = 250;
/// Longest wait until a lock is narrow. The link may be cut, or the deputy stopped.
const NARROW_WITHIN: Duration = Duration::from_secs(3);

/// The guard of a job's mapped files, from the first such file on. Dropping it lets everybody in.
#[derive(Default)]
pub(super) struct MappedFiles {
    guard: RefCell<Option<(Weak<Fanotify>, PipeWriter)>>,
    writers: Arc<AtomicU64>,
}

impl MappedFiles {
    /// How often others have opened a guarded file for writing, or have begun to.
    pub fn writers(&self) -> u64 {
        self.writers.load(Ordering::SeqCst)
    }
}

impl Home {
    /// Has others wait who open this file for writing.
    pub(super) fn guard_mapped(&self, view: &Arc<HomeView>, file: BorrowedFd<'_>) -> io::Result<()> {
        let mut guard = self.mapped_files.guard.borrow_mut();
        if guard.is_none() {
            *guard = Some(Guard::start(Arc::downgrade(view), self)?);
        }
        let opens = guard.as_ref().and_then(|(opens, _)| opens.upgrade()).ok_or(Errno::EIO)?;
        Ok(opens.mark(
            MarkFlags::FAN_MARK_ADD,
            MaskFlags::FAN_OPEN_PERM,
            AT_FDCWD,
            Some(link(file).as_str()),
        )?)
    }

    /// Whether a guest may map the file of this handle in order to write it. The file is guarded from then on.
    pub(super) fn may_map(&self, handle: u64) -> bool {
        let (Some(view), Place::Away(away)) = (&self.view, &self.place) else { return false };
        let Some(file) = view.handle_file(handle) else { return false };
        let is_unused = || {
            let Ok(found) = nix::sys::stat::fstat(&file) else { return false };
            let family = Family::of(away.pids());
            let id = (found.st_dev, found.st_ino);
            !family.files_written_outside().contains_key(&id) && family.mappers_outside(id).next().is_none()
        };
        // The guard comes first, so that nobody gets in after the look.
        !linux::semaphore::is_served(file.as_fd())
            && view.maps(handle)
            && self.guard_mapped(view, file.as_fd()).is_ok()
            && (view.is_only_open(handle) || is_unused())
    }
}

fn link(file: BorrowedFd<'_>) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// The thread that answers the kernel. The shepherd's main thread cannot: it opens such files itself.
struct Guard {
    opens: Arc<Fanotify>,
    view: Weak<HomeView>,
    home: Sender<Event>,
    /// Writers that wait, and since when.
    waiting: Vec<(FanotifyEvent, Instant)>,
    writers: Arc<AtomicU64>,
    asked: Option<Instant>,
    wide_locks: WideLocks,
    /// Opens that wait for a narrow lock, and since when.
    early: Vec<(FanotifyEvent, Instant)>,
}

impl Guard {
    /// Starts the thread, which ends when the pipe is closed.
    fn start(view: Weak<HomeView>, home: &Home) -> io::Result<(Weak<Fanotify>, PipeWriter)> {
        let flags = InitFlags::FAN_CLASS_CONTENT
            | InitFlags::FAN_CLOEXEC
            | InitFlags::FAN_NONBLOCK
            | InitFlags::FAN_REPORT_TID
            | InitFlags::FAN_UNLIMITED_QUEUE
            | InitFlags::FAN_UNLIMITED_MARKS;
        let opens = Arc::new(Fanotify::init(flags, EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC)?);
        let (ended, end) = io::pipe()?;
        let ours = Arc::downgrade(&opens);
        let guard = Guard {
            opens,
            view,
            home: home.sender.clone(),
            waiting: Vec::new(),
            writers: Arc::clone(&home.mapped_files.writers),
            asked: None,
            wide_locks: home.wide_locks.clone(),
            early: Vec::new(),
        };
        linux::threads::spawn("mapped-files", move || guard.run(&ended))?;
        Ok((ours, end))
    }

    fn run(mut self, ended: &PipeReader) {
        loop {
            let mut ready = [ended.as_fd(), self.opens.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            let limit = if self.waiting.is_empty() { PollTimeout::NONE } else { LOOK_EVERY_MS.into() };
            let limit = if self.early.is_empty() { limit } else { PollTimeout::from(1u8) };
            if poll(&mut ready, limit).is_ok() && ready[0].any() == Some(true) {
                return;
            }
            for open in self.opens.read_events().unwrap_or_default() {
                let is_wide = open.fd().and_then(|file| self.wide_locks.recall(file)).is_some();
                match is_wide && !is_own(open.pid()) {
                    true => self.early.push((open, Instant::now())),
                    false => self.admit(open),
                }
            }
            for (open, since) in std::mem::take(&mut self.early) {
                match open.fd().is_some_and(|file| self.wide_locks.are_on(file)) {
                    true if since.elapsed() < NARROW_WITHIN => self.early.push((open, since)),
                    _ => self.admit(open),
                }
            }
            self.attend_waiting();
        }
    }

    fn admit(&mut self, open: FanotifyEvent) {
        match is_other_writer(open.pid()) {
            true => {
                self.writers.fetch_add(1, Ordering::SeqCst);
                self.waiting.push((open, Instant::now()));
            }
            false => self.answer(&open, Response::FAN_ALLOW),
        }
    }

    fn attend_waiting(&mut self) {
        for (open, since) in std::mem::take(&mut self.waiting) {
            let Some(file) = open.fd() else { continue };
            let name = || std::fs::read_link(link(file)).unwrap_or_default();
            if !self.view.upgrade().is_some_and(|view| view.is_mapped(file)) {
                self.answer(&open, Response::FAN_ALLOW);
            } else if since.elapsed() > HELD_LIMIT {
                tracing::warn!(file = ?name(), "a writer is refused: a job that has the file mapped does not come home");
                self.answer(&open, Response::FAN_DENY);
            } else {
                if self.asked.is_none_or(|asked| asked.elapsed() >= RETREAT_AGAIN) {
                    self.asked = Some(Instant::now());
                    let reason = format!("another process opens its mapped file {}", name().display());
                    self.home.push(Event::Wanted(reason));
                }
                self.waiting.push((open, since));
            }
        }
    }

    fn answer(&self, open: &FanotifyEvent, response: Response) {
        // The thread that waited may have been killed.
        let _ = open.fd().map(|file| self.opens.write_response(FanotifyResponse::new(file, response)));
    }
}

/// Whether a thread belongs to this shepherd, or to one of its deputies.
fn is_own(tid: i32) -> bool {
    let ours = Some(std::process::id().into());
    Status::read(tid).is_ok_and(|status| ["Tgid", "TracerPid"].iter().any(|key| status.decimal(key) == ours))
}

/// Whether a thread that opens a file may write it, and belongs neither to this shepherd nor to one of its deputies. A
/// thread outside of the node's PID namespace is unknown here, as it is to the search for blockers.
fn is_other_writer(tid: i32) -> bool {
    if Status::read(tid).is_err() || is_own(tid) {
        return false;
    }
    let writes = |flags: u64| flags as i32 & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY;
    // The event has no flags.
    match linux::proc::call_of(tid) {
        Some((libc::SYS_open, args)) => writes(args[1]),
        Some((libc::SYS_openat | libc::SYS_open_by_handle_at, args)) => writes(args[2]),
        Some((libc::SYS_execve | libc::SYS_execveat, _)) => false,
        _ => true,
    }
}
