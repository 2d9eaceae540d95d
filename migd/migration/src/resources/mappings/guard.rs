//! Holds up the processes that open a file which guests have mapped (fanotify(7), `FAN_OPEN_PERM`).
//!
//! A thread of its own answers the kernel, as the shepherd's main thread opens such files too. If the shepherd dies, the
//! kernel lets everybody in.

use crate::inbox::Sender;
use crate::job::Event;
use linux::file_identity;
use linux::proc::status::Status;
use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{
    EventFFlags, Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags, Response,
};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::{Arc, Weak};

/// Starts and owns a [`Guard`]. Dropping it lets everybody in. The guard ends in its own thread, as that takes the kernel some ms.
pub struct GuardThread {
    guard: Weak<Guard>,
    _end: PipeWriter,
}

pub struct Guard {
    opens: Fanotify,
    /// Reports processes and not threads, as a thread may be gone when its close is read.
    closes: Fanotify,
    state: Mutex<State>,
}

#[derive(Default)]
pub struct State {
    /// The guarded files, and whether a mapping of each is writable.
    files: BTreeMap<FileId, bool>,
    /// Rivals wait. Before the freeze they are only counted.
    pub is_armed: bool,
    /// The number of rivals that have come before that.
    pub unheld: u64,
    /// The opens that wait.
    pub waiting: Vec<FanotifyEvent>,
    /// The rivals that were let in, without the readers that have closed their file.
    pub inside: u64,
    /// One of these is known to write.
    pub has_writer: bool,
}

impl GuardThread {
    /// Starts the thread. It sends [`crate::job::Event::Rivals`] when a rival has come or gone.
    pub fn start(home: Sender<Event>) -> io::Result<GuardThread> {
        let group = |kind| {
            let flags = InitFlags::FAN_CLOEXEC
                | InitFlags::FAN_NONBLOCK
                | InitFlags::FAN_UNLIMITED_QUEUE
                | InitFlags::FAN_UNLIMITED_MARKS;
            Fanotify::init(kind | flags, EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC)
        };
        let guard = Arc::new(Guard {
            opens: group(InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_REPORT_TID)?,
            closes: group(InitFlags::FAN_CLASS_NOTIF)?,
            state: Mutex::default(),
        });
        let (ended, _end) = io::pipe()?;
        let ours = Arc::downgrade(&guard);
        linux::threads::spawn("mapped-files", move || guard.run(&ended, &home))?;
        Ok(GuardThread { guard: ours, _end })
    }

    pub fn guard(&self) -> Option<Arc<Guard>> {
        self.guard.upgrade()
    }
}

impl Guard {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Guards a file against writers, or against everybody if its mapping is writable.
    pub fn add(&self, file: BorrowedFd<'_>, is_writable: bool) -> Result<(), Errno> {
        *self.state().files.entry(id_of(file)?).or_default() |= is_writable;
        mark(&self.opens, MarkFlags::FAN_MARK_ADD, MaskFlags::FAN_OPEN_PERM, file)
    }

    pub fn remove(&self, file: BorrowedFd<'_>) {
        if id_of(file).is_ok_and(|id| self.state().files.remove(&id).is_some()) {
            // A mark that stays only costs time.
            let _ = mark(&self.opens, MarkFlags::FAN_MARK_REMOVE, MaskFlags::FAN_OPEN_PERM, file);
        }
    }

    /// Lets in those who wait for the files for which the guests are paused. `is_used` is `None` for other files, and tells
    /// whether a guest still has the file. If none has, it loses its guard.
    pub fn admit(&self, is_used: impl Fn(BorrowedFd<'_>) -> Option<bool>) {
        let mut state = self.state();
        let ready: Vec<_> =
            state.waiting.extract_if(.., |open| open.fd().and_then(&is_used).is_some()).collect();
        for open in ready {
            let Some((file, Ok(id))) = open.fd().map(|file| (file, id_of(file))) else { continue };
            if is_used(file) == Some(false) && state.files.remove(&id).is_some() {
                // A mark that stays only costs time.
                let _ = mark(&self.opens, MarkFlags::FAN_MARK_REMOVE, MaskFlags::FAN_OPEN_PERM, file);
            }
            let is_writable = state.files.get(&id).copied();
            if is_writable == Some(true) {
                // Without the mark, a reader seems to stay.
                let _ = mark(&self.closes, MarkFlags::FAN_MARK_ADD, MaskFlags::FAN_CLOSE_NOWRITE, file);
            }
            let writes = opens_to_write(open.pid()) == Some(true);
            if self.allow(&open) && is_writable.is_some() {
                state.inside += 1;
                state.has_writer |= writes;
            }
        }
    }

    fn run(&self, ended: &PipeReader, home: &Sender<Event>) {
        loop {
            let fds = [ended.as_fd(), self.opens.as_fd(), self.closes.as_fd()];
            let mut ready = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            if poll(&mut ready, PollTimeout::NONE).is_ok() && ready[0].any() == Some(true) {
                return;
            }
            let mut has_news = false;
            for open in self.opens.read_events().unwrap_or_default() {
                has_news |= self.hold_up(open);
            }
            for close in self.closes.read_events().unwrap_or_default() {
                let mut state = self.state();
                // Only the readers of a writable mapping's file were counted.
                if state.guards(&close) == Some(true) && !is_own(close.pid()) {
                    state.inside = state.inside.saturating_sub(1);
                    has_news = true;
                }
            }
            if has_news {
                home.push(Event::Rivals);
            }
        }
    }

    /// Lets an open pass, unless it is a rival's. Returns whether it waits.
    fn hold_up(&self, open: FanotifyEvent) -> bool {
        // An open for writing counts as a writer of the file while it waits (`do_dentry_open`, fs/open.c).
        let has_writer = || !open.fd().is_some_and(linux::file_lock::nobody_writes);
        let mut state = self.state();
        let is_rival = state.guards(&open).is_some_and(|is_writable| {
            !is_own(open.pid()) && (is_writable || opens_to_write(open.pid()).unwrap_or_else(has_writer))
        });
        if is_rival && state.is_armed {
            state.waiting.push(open);
            return true;
        }
        state.unheld += u64::from(is_rival);
        self.allow(&open);
        false
    }

    /// `false`: the thread that waited has been killed.
    fn allow(&self, open: &FanotifyEvent) -> bool {
        let allow = |file| self.opens.write_response(FanotifyResponse::new(file, Response::FAN_ALLOW));
        open.fd().is_some_and(|file| allow(file).is_ok())
    }
}

impl State {
    /// Whether a mapping of an event's file is writable. `None`: the file is not guarded.
    fn guards(&self, event: &FanotifyEvent) -> Option<bool> {
        self.files.get(&id_of(event.fd()?).ok()?).copied()
    }
}

fn mark(group: &Fanotify, how: MarkFlags, mask: MaskFlags, file: BorrowedFd<'_>) -> Result<(), Errno> {
    group.mark(how, mask, AT_FDCWD, Some(link(file).as_str()))
}

/// Whether a thread belongs to this shepherd, or to one of its deputies.
fn is_own(tid: i32) -> bool {
    let ours = Some(std::process::id().into());
    Status::read(tid).is_ok_and(|status| ["Tgid", "TracerPid"].iter().any(|key| status.decimal(key) == ours))
}

/// Whether a thread opens its file for writing, which the event does not tell. `None`: that cannot be seen.
fn opens_to_write(tid: i32) -> Option<bool> {
    let writes = |flags: u64| flags as i32 & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY;
    match linux::proc::call_of_asker(tid)? {
        (libc::SYS_creat, _) => Some(true),
        (libc::SYS_open, args) => Some(writes(args[1])),
        (libc::SYS_openat | libc::SYS_open_by_handle_at, args) => Some(writes(args[2])),
        (libc::SYS_execve | libc::SYS_execveat, _) => Some(false),
        _ => None,
    }
}

/// Device and inode number.
pub type FileId = (u64, u64);

pub fn id_of(file: BorrowedFd<'_>) -> Result<FileId, Errno> {
    file_identity::of(link(file).as_ref()).map(|found| (found.dev, found.ino)).map_err(|_| Errno::EIO)
}

pub fn link(file: BorrowedFd<'_>) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}
