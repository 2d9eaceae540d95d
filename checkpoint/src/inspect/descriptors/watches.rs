//! The files that epolls and inotifies watch, and how a restore finds them again.

use super::plain_files;
use crate::image::{EpollTarget, FileKind, FilesImage, WatchImage};
use crate::inspect::family::descriptors_of;
use linux::fd::{copy_of, pidfd_getfd, pidfd_open};
use linux::file_handle::{self, FileHandle};
use linux::file_identity::{self, Identity};
use linux::{kcmp, pipe, proc};
use nix::errno::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Describes an epoll, with the present place of each target. An epoll knows a target by its number *and* open file: a
/// file that was closed under this number may live on in a copy, here or in a relative's table. A target that is
/// nowhere to be found cannot be added again.
pub fn epoll(pid: i32, fd: i32, family: &[i32], targets: Vec<(EpollTarget, u64)>) -> FileKind {
    let mut seen: BTreeMap<i32, u32> = BTreeMap::new();
    let mut found = Vec::with_capacity(targets.len());
    // A socket has one open file description, and an inode number of its own. Finding a target by its place makes
    // the kernel go through all targets before it.
    let told = (targets.len() >= plain_files::MANY).then(|| plain_files::look(pid)).flatten();
    let type_and_inode = |fd: i32| match &told {
        Some(all) => all.binary_search_by_key(&fd, |one| one.fd).ok().map(|at| (all[at].mode, all[at].ino)),
        None => {
            file_identity::of(Path::new(&format!("/proc/{pid}/fd/{fd}"))).ok().map(|it| (it.mode, it.ino))
        }
    };
    for (mut target, ino) in targets {
        let is_same_socket = type_and_inode(target.fd)
            .is_some_and(|(mode, found)| (mode & libc::S_IFMT, found) == (libc::S_IFSOCK, ino));
        let which = seen.entry(target.fd).or_default();
        let is = |of: i32, number: i32| {
            kcmp::same_epoll_target((of, number), (pid, fd), target.fd, *which).unwrap_or_else(|errno| {
                // If the kernel cannot compare (CONFIG_KCMP), the number is trusted. EBADF means that it is closed.
                errno != Errno::EBADF && (of, number) == (pid, target.fd)
            })
        };
        if !is_same_socket && !is(pid, target.fd) {
            match elsewhere(pid, family, ino, &is) {
                Some(at) => target.at = at,
                None => {
                    let what = format!("an epoll that watches a file which was closed as fd {}", target.fd);
                    return FileKind::Unsupported { what };
                }
            }
        }
        *which += 1;
        found.push(target);
    }
    FileKind::Epoll { targets: found }
}

/// The process and number under which a target's file is open at present. The process is 0 if it is the epoll's own.
fn elsewhere(pid: i32, family: &[i32], ino: u64, is: &dyn Fn(i32, i32) -> bool) -> Option<(i32, i32)> {
    let relatives = family.iter().copied().filter(|&other| other != pid);
    std::iter::once(pid).chain(relatives).find_map(|of| {
        let number = descriptors_of(of).find_map(|entry| {
            let number = entry.file_name().to_str()?.parse().ok()?;
            let alike = ino == 0 || file_identity::of(&entry.path()).is_ok_and(|found| found.ino == ino);
            (alike && is(of, number)).then_some(number)
        })?;
        Some((if of == pid { 0 } else { of }, number))
    })
}

/// Describes an inotify, if all watched files can be found and no event would be lost.
pub fn inotify(pid: i32, fd: i32, mut watches: Vec<WatchImage>) -> FileKind {
    let copy = copy_of(pid, fd);
    if copy.and_then(|copy| pipe::filled(copy.as_fd())).unwrap_or(0) > 0 {
        return FileKind::Unsupported { what: "an inotify with events that have not been read yet".into() };
    }
    let mut finder = Finder { pid, ..Finder::default() };
    for watch in &mut watches {
        watch.path = finder.path_of(watch).unwrap_or_default();
        // A removed file can be watched again if the process has it open.
        if watch.path.is_empty() && !finder.is_open(watch) {
            let what = format!(
                "a kernel object of type inotify, which watches a file without a name (inode {} of device {}:{})",
                watch.ino,
                libc::major(watch.dev),
                libc::minor(watch.dev)
            );
            return FileKind::Unsupported { what };
        }
    }
    // The kernel gives out watch descriptors in rising order.
    watches.sort_unstable_by_key(|watch| watch.wd);
    FileKind::Inotify { watches }
}

/// Finds the names of watched files.
#[derive(Default)]
struct Finder {
    pid: i32,
    mounts: Mounts,
    /// Paths that the process uses. They are looked at if handles do not help (overlays).
    candidates: Option<Vec<Vec<u8>>>,
    /// Files that the process has open, once they were asked for.
    open: Option<Vec<Identity>>,
}

impl Finder {
    fn path_of(&mut self, watch: &WatchImage) -> Option<Vec<u8>> {
        // Through a mount of another folder or subvolume, the file has a wrong path.
        let mut by_handle = self.mounts.open_watched(watch).filter_map(|file| {
            let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?;
            Some(path.into_os_string().into_vec())
        });
        by_handle.find(|path| is_watched(path, watch)).or_else(|| {
            let candidates = self.candidates.get_or_insert_with(|| candidates(self.pid));
            candidates.iter().find(|path| is_watched(path, watch)).cloned()
        })
    }

    fn is_open(&mut self, watch: &WatchImage) -> bool {
        let open = self.open.get_or_insert_with(|| {
            descriptors_of(self.pid).filter_map(|entry| file_identity::of(&entry.path()).ok()).collect()
        });
        open.iter().any(|found| is_same(watch, found.dev, found.ino))
    }
}

/// Whether a file with this device and inode number may be the watched one. Overlays show several devices for one file.
pub(crate) fn is_same(watch: &WatchImage, dev: u64, ino: u64) -> bool {
    ino == watch.ino && (dev == watch.dev || libc::major(dev) == 0)
}

/// Whether this path leads to the watched file.
pub(crate) fn is_watched(path: &[u8], watch: &WatchImage) -> bool {
    let open = || {
        File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(OsStr::from_bytes(path))
    };
    path.first() == Some(&b'/') && open().is_ok_and(|file| is_watched_file(file.as_fd(), watch))
}

/// Whether an open file is the watched one. Its handle tells subvolumes apart, and lasts if its disk gets another number.
fn is_watched_file(file: BorrowedFd<'_>, watch: &WatchImage) -> bool {
    let Ok(found) = nix::sys::stat::fstat(file) else { return false };
    match file_handle::of(file) {
        Ok(handle) if found.st_dev != watch.dev && handle.kind() == watch.handle.0 => {
            found.st_ino == watch.ino && handle.bytes() == watch.handle.1
        }
        _ => is_same(watch, found.st_dev, found.st_ino),
    }
}

/// For each file system, files or directories on it, through which others are opened by their handles.
#[derive(Default)]
pub(crate) struct Mounts(BTreeMap<u64, Vec<File>>);

impl Mounts {
    /// Opens the watched file (`O_PATH`) by its handle, through each mount of its file system.
    pub fn open_watched(&mut self, watch: &WatchImage) -> impl Iterator<Item = std::os::fd::OwnedFd> {
        let handle = FileHandle::of_parts(watch.handle.0, &watch.handle.1);
        let mounts = self.0.entry(watch.dev).or_insert_with(|| mounts_of(watch.dev));
        mounts
            .iter()
            .filter_map(move |mount| file_handle::open(mount.as_fd(), handle.as_ref()?, libc::O_PATH).ok())
    }
}

fn mounts_of(device: u64) -> Vec<File> {
    let mounts = linux::proc::mountinfo::own().unwrap_or_default().into_iter();
    mounts.filter(|mount| mount.device == device).filter_map(|mount| File::open(mount.point).ok()).collect()
}

/// Paths that a process uses: its open files, its directories, and the directories above all of these.
fn candidates(pid: i32) -> Vec<Vec<u8>> {
    let names = ["cwd", "root", "exe"].map(str::to_string);
    let files = descriptors_of(pid).filter_map(|entry| Some(format!("fd/{}", entry.file_name().to_str()?)));
    let mut out = BTreeSet::new();
    for name in names.into_iter().chain(files) {
        let Ok(mut path) = proc::link(pid, &name) else { continue };
        while path.first() == Some(&b'/') && out.insert(path.clone()) {
            let end = path.iter().rposition(|&byte| byte == b'/').unwrap_or(0);
            path.truncate(end.max(1));
        }
    }
    out.into_iter().collect()
}

/// Marks epoll targets whose event was taken before the epoll's process was frozen: the event must not be reported
/// again. `pid` has the epolls of `files`. All processes that could change anything stand still.
pub fn mark_spent(pid: i32, files: &mut FilesImage) {
    let Ok(pidfd) = pidfd_open(pid) else { return };
    let numbers = files.first_fds();
    for (file, number) in files.files.iter_mut().zip(numbers) {
        let (Some(number), FileKind::Epoll { targets }) = (number, &mut file.kind) else {
            continue;
        };
        let quiet = !ready(pidfd.as_fd(), number, POLLIN);
        for target in targets {
            let armed = target.events & !ONLY_FLAGS != 0;
            let one_shot = target.events & libc::EPOLLONESHOT as u32 != 0;
            let edge = target.events & libc::EPOLLET as u32 != 0;
            // If the epoll has any event, it is unknown which targets are ready: their events are reported again.
            let taken =
                || target.at.0 == 0 && quiet && ready(pidfd.as_fd(), target.at.1, target.events as u16);
            target.spent = one_shot && !armed || edge && armed && taken();
        }
    }
}

/// `EP_PRIVATE_BITS` (fs/eventpoll.c): the only bits that a one-shot target keeps after its event.
pub(crate) const ONLY_FLAGS: u32 =
    (libc::EPOLLWAKEUP | libc::EPOLLONESHOT | libc::EPOLLET | libc::EPOLLEXCLUSIVE) as u32;
const POLLIN: u16 = libc::POLLIN as u16;

fn ready(pidfd: std::os::fd::BorrowedFd<'_>, fd: i32, events: u16) -> bool {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    let Ok(copy) = pidfd_getfd(pidfd, fd) else { return false };
    let mut asked = [PollFd::new(copy.as_fd(), PollFlags::from_bits_truncate(events as i16))];
    poll(&mut asked, PollTimeout::ZERO).is_ok_and(|count| count > 0)
}
