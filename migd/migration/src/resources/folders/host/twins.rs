//! Finds out when the locks end that home holds for files of shared folders.
//!
//! close(2) is not reported, and a second lock in the kernel here would stand in the way of home's. So fanotify(7) tells which process has
//! closed a locked file, and a look at the guests' descriptors tells which open file is gone. An open file is known by its *tag*: the signal of
//! `F_SETSIG`, which means nothing without `O_ASYNC`. A copy of its descriptor would keep it open, and NFS would keep its name.

use super::super::messages::Question;
use crate::resources::locks;
use crate::syscalls::hooks::SupervisorHooks;
use crate::watcher::events;
use anyhow::Context;
use checkpoint::image::{Backing, FileKind, LockKind, ProcessImage};
use linux::file_handle::{self, FileHandle};
use linux::rights::{Rights, with_capabilities};
use linux::{fd, file_identity, file_owner, private_fds, proc};
use machine::shared_folder::Folder;
use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// How often the descriptors are looked at. The close of one of several descriptors of an open file makes no event.
pub const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The numbers that `F_SETSIG` takes.
const TAGS: std::ops::RangeInclusive<i32> = 1..=64;

/// Device and inode number.
pub type FileId = (u64, u64);

/// A file of which guests have twins.
struct Watched {
    handle: FileHandle,
    /// The twins, by the tags of their originals.
    twins: BTreeMap<i32, Twin>,
    /// An open file of it has ended since the last search for its tags.
    was_closed: bool,
    /// A descriptor of an original has gone since then.
    lacks_descriptor: bool,
}

struct Twin {
    /// Home's handle.
    handle: u64,
    /// A process and its descriptor of the original. Absent: the last descriptor has gone without an event, so a mapping keeps it open.
    place: Option<(i32, i32)>,
}

/// A process whose deputy has POSIX locks on a file. They end when the process closes any descriptor of it (fcntl_locking(2)).
struct Holder {
    /// The process' PID at home.
    owner: i32,
    /// The descriptors through which the locks were taken.
    locked: BTreeSet<i32>,
    /// All its descriptors of the file, at the last look.
    open: BTreeSet<i32>,
    /// The end of a mapping makes the same event as a close.
    maps_file: bool,
    has_closed: bool,
}

#[derive(Default)]
pub struct Twins {
    group: Option<Arc<Fanotify>>,
    files: BTreeMap<FileId, Watched>,
    /// By the PID on this node, and the file.
    holders: BTreeMap<(i32, FileId), Holder>,
    /// Home may have twins open that no guest needs.
    has_spare: bool,
    is_watched: bool,
}

fn new_group() -> Result<Fanotify, Errno> {
    let flags = InitFlags::FAN_NONBLOCK | InitFlags::FAN_CLOEXEC | InitFlags::FAN_UNLIMITED_QUEUE;
    Fanotify::init(flags | InitFlags::from_bits_retain(libc::FAN_REPORT_FID), EventFFlags::O_RDONLY)
}

/// Whether fanotify can name the files of a folder. Before Linux 6.7, NFS has no `f_fsid` for that.
pub fn tells_closes(folder: &Folder) -> bool {
    linux::kernel::version() >= (6, 8)
        || nix::sys::statvfs::statvfs(&folder.path).is_ok_and(|found| found.filesystem_id() != 0)
}

pub fn file_at(pid: i32, fd: i32) -> Option<FileId> {
    file_identity::of(format!("/proc/{pid}/fd/{fd}").as_ref()).ok().map(|found| (found.dev, found.ino))
}

fn maps(pid: i32, file: FileId) -> bool {
    let vmas = proc::maps::parse(&proc::read(proc::live_tid(pid), "maps").unwrap_or_default());
    vmas.iter().any(|vma| matches!(&vma.backing, Backing::File(mapped) if mapped.ino == file.1))
}

fn fds_of(pid: i32, file: FileId) -> BTreeSet<i32> {
    let tid = proc::live_tid(pid);
    proc::fds(tid).into_iter().filter(|fd| file_at(tid, *fd) == Some(file)).collect()
}

/// Calls `act` with a copy of a guest's descriptor. The guest may have put a file of home's there meanwhile.
pub fn with_copy<T: Send>(
    pid: i32,
    fd: i32,
    act: impl FnOnce(&OwnedFd) -> io::Result<T> + Send,
) -> io::Result<T> {
    private_fds::ask(|| {
        act(&fd::pidfd_getfd(crate::syscalls::caller::table_of(proc::live_tid(pid))?.as_fd(), fd)?)
    })
}

pub fn tag_of(pid: i32, fd: i32) -> io::Result<i32> {
    with_copy(pid, fd, |copy| Ok(file_owner::get(copy.as_fd())?.2))
}

impl Twins {
    /// Home's handle of the twin that has this tag.
    pub fn handle(&self, file: FileId, tag: i32) -> Option<u64> {
        self.files.get(&file)?.twins.get(&tag).map(|twin| twin.handle)
    }

    /// Whether any open file description of a file has a twin.
    pub fn watches(&self, file: FileId) -> bool {
        self.files.contains_key(&file)
    }

    /// Notes that the open file of a guest's descriptor has a twin.
    pub fn add(&mut self, (pid, fd): (i32, i32), handle: u64, user: &Rights) -> io::Result<()> {
        self.has_spare = true;
        let group = match &mut self.group {
            Some(group) => group,
            none => none.insert(Arc::new(new_group()?)),
        };
        // The descriptor may be given to another file at any moment, so all is asked of one copy.
        let (group, files) = (group.as_fd().as_raw_fd(), &mut self.files);
        with_copy(pid, fd, |copy| {
            let link = format!("/proc/thread-self/fd/{}", copy.as_raw_fd());
            let found = file_identity::of(link.as_ref())?;
            let watched = Watched {
                handle: file_handle::of(copy.as_fd())?,
                twins: BTreeMap::new(),
                was_closed: false,
                lacks_descriptor: false,
            };
            let group = fd::copy_of(std::process::id() as i32, group)?;
            // A mark needs the right to read, which a server may refuse root.
            user.act(|| with_capabilities(|| linux::fanotify::mark_closes(group.as_fd(), copy.as_fd())))??;
            let twins = &mut files.entry((found.dev, found.ino)).or_insert(watched).twins;
            let tag = TAGS.clone().find(|tag| !twins.contains_key(tag)).ok_or(Errno::ENOLCK)?;
            file_owner::set_signal(copy.as_fd(), tag)?;
            twins.insert(tag, Twin { handle, place: Some((pid, fd)) });
            Ok(())
        })
    }

    /// Notes what a process' call for a POSIX lock has left. `holds`: its deputy has locks on the file.
    pub fn granted(&mut self, (owner, pid): (i32, i32), file: FileId, fd: i32, holds: bool) {
        if !holds {
            return drop(self.holders.remove(&(pid, file)));
        }
        let holder = self.holders.entry((pid, file)).or_insert_with(|| Holder {
            owner,
            locked: BTreeSet::new(),
            open: fds_of(pid, file),
            maps_file: maps(pid, file),
            has_closed: false,
        });
        holder.locked.insert(fd);
        holder.open.insert(fd);
    }

    /// Whether a process has POSIX locks that it has taken through this descriptor.
    pub fn has_locked(&self, pid: i32, file: FileId, fd: i32) -> bool {
        self.holders.get(&(pid, file)).is_some_and(|holder| !holder.has_closed && holder.locked.contains(&fd))
    }

    /// Takes in the twins that processes have brought along, each given with its PID on this node.
    pub fn bring(&mut self, guests: &[(i32, &ProcessImage)], user: &Rights) -> anyhow::Result<()> {
        *self = Twins { group: self.group.take(), is_watched: self.is_watched, ..Twins::default() };
        for &(pid, image) in guests {
            for fd in &image.files.fds {
                let file = &image.files.files[fd.file as usize];
                let FileKind::Twin { handle, is_locked } = file.kind else { continue };
                self.has_spare = true;
                let id = (file.stat.0, file.stat.1);
                let is_known =
                    self.files.get(&id).is_some_and(|it| it.twins.values().any(|one| one.handle == handle));
                if is_locked && !is_known {
                    self.add((pid, fd.fd), handle, user)
                        .context("watching a locked file of a shared folder")?;
                }
                if file.locks.iter().any(|lock| lock.kind == LockKind::Posix) {
                    self.granted((image.pid, pid), id, fd.fd, true);
                }
            }
        }
        Ok(())
    }

    /// Whether home may hold something that the guests have closed. Nobody is asked.
    pub fn has_news(&mut self) -> bool {
        for (&id, watched) in &mut self.files {
            let mut places = watched.twins.values().filter_map(|twin| twin.place);
            watched.lacks_descriptor |= places.any(|(pid, fd)| file_at(proc::live_tid(pid), fd) != Some(id));
        }
        for event in self.group.iter().flat_map(|group| events::read_all(group.as_fd())) {
            let is_it = |watched: &Watched| event.file.as_ref().is_some_and(|(_, it)| *it == watched.handle);
            for (id, watched) in self.files.iter_mut().filter(|(_, watched)| is_it(watched)) {
                watched.was_closed = true;
                self.holders.entry((event.pid, *id)).and_modify(|it| it.has_closed |= !it.maps_file);
            }
        }
        for (&(pid, file), holder) in &mut self.holders {
            holder.has_closed |= holder.open.iter().any(|fd| file_at(proc::live_tid(pid), *fd) != Some(file));
        }
        self.has_spare
            || self.files.values().any(|watched| watched.was_closed || watched.lacks_descriptor)
            || self.holders.values().any(|holder| holder.has_closed)
    }

    /// Has home end the locks whose files were closed. `false`: that is not possible at this moment.
    pub fn tell_closes(&mut self, hooks: &dyn SupervisorHooks) -> bool {
        if !self.has_news() {
            return true;
        }
        let is_done = |reply: io::Result<wire::session::Reply>| {
            reply.is_ok_and(|reply| reply.result != -i64::from(libc::EINTR))
        };
        self.holders.retain(|_, holder| {
            let fds = || holder.locked.iter().copied().collect();
            !holder.has_closed
                || !is_done(hooks.ask(locks::Question::Unlock { owner: holder.owner, fds: fds() }))
        });
        self.drop_closed(hooks);
        if self.has_spare {
            self.has_spare = !is_done(hooks.ask(self.needed()));
        }
        !self.has_spare && self.holders.values().all(|holder| !holder.has_closed)
    }

    /// Has home close all other twins before it answers any later question. Nobody waits, so it is asked for once more.
    pub fn tell_needed(&mut self, hooks: &dyn SupervisorHooks) {
        hooks.tell(self.needed().into());
        self.has_spare = true;
    }

    /// The question by which home closes all other twins.
    fn needed(&self) -> Question {
        Question::Keep(
            self.files.values().flat_map(|watched| watched.twins.values().map(|twin| twin.handle)).collect(),
        )
    }

    /// Forgets the twins whose tags no guest has any more.
    fn drop_closed(&mut self, hooks: &dyn SupervisorHooks) {
        /// A descriptor that goes to another number or process during one search is found by the next.
        const SEARCHES: usize = 3;
        for (&id, watched) in
            self.files.iter_mut().filter(|(_, watched)| watched.was_closed || watched.lacks_descriptor)
        {
            let mut places = BTreeMap::new();
            let guests = (0..SEARCHES).flat_map(|_| hooks.all_guests());
            for (pid, fd) in guests.flat_map(|pid| fds_of(pid, id).into_iter().map(move |fd| (pid, fd))) {
                places.insert(tag_of(pid, fd).unwrap_or(0), (pid, fd));
                if watched.twins.keys().all(|tag| places.contains_key(tag)) {
                    break;
                }
            }
            let is_mapped =
                std::cell::LazyCell::new(|| hooks.all_guests().into_iter().any(|pid| maps(pid, id)));
            let (was_closed, before) = (std::mem::take(&mut watched.was_closed), watched.twins.len());
            watched.twins.retain(|tag, twin| {
                let earlier = std::mem::replace(&mut twin.place, places.get(tag).copied());
                twin.place.is_some() || !was_closed || earlier.is_none() && *is_mapped
            });
            watched.lacks_descriptor = false;
            self.has_spare |= watched.twins.len() < before;
        }
        self.files.retain(|_, watched| !watched.twins.is_empty());
        if self.files.is_empty() {
            let flush = MarkFlags::FAN_MARK_FLUSH;
            self.group
                .iter()
                .for_each(|group| _ = group.mark(flush, MaskFlags::empty(), AT_FDCWD, None::<&str>));
        }
    }
}

/// Tells home of closes in a thread of its own, as long as there are twins.
pub fn watch(shared: &Arc<Mutex<Twins>>, hooks: Arc<dyn SupervisorHooks>) {
    let mut twins = shared.lock();
    if twins.is_watched || !twins.has_spare && twins.files.is_empty() {
        return;
    }
    let shared = Arc::clone(shared);
    let run = move || {
        loop {
            let mut twins = shared.lock();
            let is_told = !hooks.is_freezing() && twins.tell_closes(&*hooks);
            if is_told && twins.files.is_empty() {
                return twins.is_watched = false;
            }
            for (&(pid, file), holder) in &mut twins.holders {
                holder.open.extend(fds_of(pid, file));
            }
            let group = twins.group.clone().filter(|_| is_told);
            drop(twins);
            let mut events =
                Vec::from_iter(group.iter().map(|group| PollFd::new(group.as_fd(), PollFlags::POLLIN)));
            let _ = poll(&mut events, PollTimeout::from(LOOK_EVERY.as_millis() as u16));
        }
    };
    // Without the thread, locks end with the next request.
    twins.is_watched = linux::threads::spawn("twins", run).is_ok();
}
