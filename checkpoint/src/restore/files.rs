//! Opens files inside a task, makes open file descriptions in this process, and makes epolls.

use super::{RestoreError, nameless};
use crate::image::{FileKind, FilesImage, MappedFile, OpenFile};
use crate::inspect::proc_files;
use crate::tracee::{Call, Tracee};
use linux::fork::ended_child;
use linux::rlimit::Lifted;
use linux::{fd, file_owner, inotify, netdevice, timerfd, wait};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::epoll::{Epoll, EpollCreateFlags};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use nix::sys::stat::Mode;
use nix::unistd::{Whence, lseek};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

/// Flags of open(2) that must not be repeated: the file exists.
///
/// O_TMPFILE counts without the bit of O_DIRECTORY. 0x20 is `__FMODE_EXEC` (linux/fs.h).
const ONCE: i32 = libc::O_CREAT
    | libc::O_EXCL
    | libc::O_TRUNC
    | libc::O_NOCTTY
    | (libc::O_TMPFILE & !libc::O_DIRECTORY)
    // Only F_SETFL makes O_ASYNC work ([`super::locks::set_owners`]).
    | libc::O_ASYNC
    | 0x20;

/// Opens a file by path inside the task. Gives its number there.
pub fn open_inside(tracee: &mut Tracee, path: &[u8], writable: bool) -> Result<i32, RestoreError> {
    open_all_inside(tracee, &[(path, writable)]).map(|fds| fds[0])
}

/// Opens mapped files by their paths inside the task, each with whether it is to be writable. Gives their numbers
/// there.
pub fn open_by_path(tracee: &mut Tracee, files: &[(&MappedFile, bool)]) -> Result<Vec<i32>, RestoreError> {
    let paths: Vec<(&[u8], bool)> =
        files.iter().map(|(file, writable)| (file.path.as_slice(), *writable)).collect();
    open_all_inside(tracee, &paths)
}

/// Closes descriptors inside the task, as the name of a mapped file has led to another file. Gives the error for that.
pub fn give_up_replaced(tracee: &mut Tracee, file: &MappedFile, fds: &[i32]) -> RestoreError {
    let name = String::from_utf8_lossy(&file.path);
    let closed = fds.iter().try_for_each(|&fd| close_inside(tracee, fd));
    closed.err().unwrap_or_else(|| {
        RestoreError::Unfit(format!("the mapped file {name} was replaced during the move"))
    })
}

/// Opens several files by path inside the task, each with whether it is to be writable.
///
/// A directory that many of them are in is looked up once: on a file system across a network each component of a path
/// is a request, and a program may have hundreds of libraries mapped.
fn open_all_inside(tracee: &mut Tracee, files: &[(&[u8], bool)]) -> Result<Vec<i32>, RestoreError> {
    // The task may have as many descriptors as its limit allows.
    let _lifted = Lifted::of(tracee.pid(), &[libc::RLIMIT_NOFILE]);
    let directories = open_directories(tracee, files)?;
    let open = |&(path, writable): &(&[u8], bool)| {
        let access = if writable { libc::O_RDWR } else { libc::O_RDONLY };
        let flags = (access | libc::O_CLOEXEC | libc::O_NOCTTY) as u64;
        let (directory, name) = split(path);
        let (from, name) = match directories.get(directory) {
            Some(&directory) => (directory, name),
            None => (libc::AT_FDCWD, path),
        };
        Call::must("opening a file", libc::SYS_openat, [from as u64, 0, flags, 0, 0, 0]).string(1, name)
    };
    let mut calls: Vec<Call> = files.iter().map(open).collect();
    let close = |&fd: &i32| Call::must("closing a directory", libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0]);
    calls.extend(directories.values().map(close));
    let replies = tracee.batch(0, &calls)?;
    for ((path, _), reply) in files.iter().zip(&replies) {
        if let Some(errno) = reply.errno() {
            return Err(RestoreError::file(format!("opening {}", String::from_utf8_lossy(path)), errno));
        }
    }
    Ok(replies.iter().take(files.len()).map(|reply| reply.value as i32).collect())
}

/// Opens the directories that several of the files are in, as places only. A directory that cannot be opened is left
/// out: opening its files tells why.
fn open_directories<'a>(
    tracee: &mut Tracee,
    files: &[(&'a [u8], bool)],
) -> Result<BTreeMap<&'a [u8], i32>, RestoreError> {
    let mut files_in: BTreeMap<&[u8], usize> = BTreeMap::new();
    for (path, _) in files {
        *files_in.entry(split(path).0).or_default() += 1;
    }
    let shared: Vec<&[u8]> = files_in
        .into_iter()
        .filter(|(path, files)| !path.is_empty() && *files > 1)
        .map(|(path, _)| path)
        .collect();
    let open = |path: &&[u8]| {
        let flags = (libc::O_PATH | libc::O_DIRECTORY | libc::O_CLOEXEC) as u64;
        let args = [libc::AT_FDCWD as u64, 0, flags, 0, 0, 0];
        Call::may("opening a directory", libc::SYS_openat, args).string(1, path)
    };
    let replies = tracee.batch(0, &shared.iter().map(open).collect::<Vec<Call>>())?;
    let opened = shared.into_iter().zip(&replies).filter(|(_, reply)| reply.errno().is_none());
    Ok(opened.map(|(path, reply)| (path, reply.value as i32)).collect())
}

/// Splits a path into the directory and the name in it. The directory is empty for a file in the root directory, or
/// without a directory.
fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|&byte| byte == b'/') {
        Some(at) => (&path[..at], &path[at + 1..]),
        None => (&[], path),
    }
}

pub(super) fn close_inside(tracee: &mut Tracee, fd: i32) -> Result<(), RestoreError> {
    tracee.must(0, "closing a file", libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0])?;
    Ok(())
}

/// Makes an open file description like the recorded one, in this process: for things that are the same on every node,
/// and for files and directories by their path. Epolls and inotifies do not watch anything yet.
pub fn make_local(file: &OpenFile) -> Result<OwnedFd, RestoreError> {
    let failed = |errno| RestoreError::file(format!("making {}", String::from_utf8_lossy(&file.link)), errno);
    let nonblocking = file.flags as i32 & libc::O_NONBLOCK != 0;
    match &file.kind {
        FileKind::LocalDevice => open_device(file).map_err(failed),
        FileKind::Regular { deleted: false } | FileKind::Proc { pid: _ } => {
            open_path(&file.link, file).map_err(failed)
        }
        FileKind::Directory => open_directory(file),
        FileKind::Path { deleted: false } => open_place(file),
        FileKind::Path { deleted: true } => open_removed_place(file, None),
        FileKind::Namespace => open_namespace(file),
        FileKind::Inotify { .. } => inotify::make(nonblocking).map_err(failed),
        // The epoll's targets are added when all of them are there ([`super::watches`]).
        FileKind::Epoll { .. } | FileKind::SharedEpoll { .. } => {
            Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).map(|made| made.0).map_err(failed)
        }
        FileKind::Pidfd { pid } => make_pidfd(*pid, file.flags).map_err(failed),
        FileKind::EventFd { count, semaphore } => {
            let mut flags = EfdFlags::EFD_CLOEXEC;
            flags.set(EfdFlags::EFD_NONBLOCK, nonblocking);
            flags.set(EfdFlags::EFD_SEMAPHORE, *semaphore);
            let made = EventFd::from_value_and_flags(0, flags).map_err(failed)?;
            if *count > 0 {
                made.write(*count).map_err(failed)?;
            }
            Ok(made.into())
        }
        FileKind::TimerFd { clock, ticks, value_ns, interval_ns, .. } => {
            timerfd::make(*clock, nonblocking, *value_ns, *interval_ns, *ticks).map_err(failed)
        }
        FileKind::UnusedSocket { kind } => {
            let kind = SockType::try_from(*kind).map_err(failed)?;
            let mut flags = SockFlag::SOCK_CLOEXEC;
            flags.set(SockFlag::SOCK_NONBLOCK, nonblocking);
            socket(AddressFamily::Unix, kind, flags, None).map_err(failed)
        }
        FileKind::Uring(ring) => super::urings::make(ring),
        FileKind::RouteSocket => {
            let mut flags = SockFlag::SOCK_CLOEXEC;
            flags.set(SockFlag::SOCK_NONBLOCK, nonblocking);
            let made = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)
                .map_err(failed)?;
            if file.pos != 0 {
                // glibc takes only answers to the port that it knows. That may be taken by a relative with the same socket, of
                // which a child mostly has no use.
                let _ = netdevice::bind(made.as_fd(), file.pos as u32);
            }
            Ok(made)
        }
        FileKind::SignalFd { mask } => {
            let mut set = SigSet::empty();
            for signal in Signal::iterator().filter(|&signal| mask >> (signal as i32 - 1) & 1 == 1) {
                set.add(signal);
            }
            let mut flags = SfdFlags::SFD_CLOEXEC;
            flags.set(SfdFlags::SFD_NONBLOCK, nonblocking);
            if mask >> 31 != 0 {
                // nix knows no real-time signals.
                return linux::signalfd::make(*mask, nonblocking).map_err(failed);
            }
            Ok(SignalFd::with_flags(&set, flags).map_err(failed)?.into())
        }
        other => Err(RestoreError::Unfit(format!(
            "{} cannot be made anew ({other:?})",
            String::from_utf8_lossy(&file.link)
        ))),
    }
}

/// Flags to open a file once more.
pub(super) fn flags_to_open(file: &OpenFile) -> i32 {
    (file.flags as i32 & !ONCE) | libc::O_CLOEXEC | libc::O_NOCTTY
}

fn open_path(path: &[u8], file: &OpenFile) -> Result<OwnedFd, Errno> {
    let flags = OFlag::from_bits_retain(flags_to_open(file));
    let opened = open(OsStr::from_bytes(path), flags, Mode::empty())?;
    set_position(file, &opened)?;
    Ok(opened)
}

/// Sets the position, and the hint for writes.
pub(super) fn set_position(file: &OpenFile, opened: &OwnedFd) -> Result<(), Errno> {
    if file.write_hint != 0 {
        // Not every file system keeps a hint, and it is only a hint.
        let _ = file_owner::set_write_hint(opened.as_fd(), file.write_hint);
    }
    if file.pos > 0 && !matches!(file.kind, FileKind::LocalDevice) {
        lseek(opened, file.pos as i64, Whence::SeekSet)?;
    }
    Ok(())
}

/// How a file that had a name is opened again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way<'a> {
    /// The file is opened by this path.
    Named(&'a [u8]),
    /// The file is made anew with this name, and loses the name again.
    Removed(&'a [u8]),
}

/// The way to a file, directory, device or place of the image. `is_link`: a removed symbolic link, whose target is
/// known.
pub(super) fn way_to(file: &OpenFile, is_link: bool) -> Result<Way<'_>, RestoreError> {
    let is_there = |path: &[u8]| std::fs::symlink_metadata(OsStr::from_bytes(path)).is_ok();
    let is_directory = file.stat.2 & libc::S_IFMT == libc::S_IFDIR;
    match &file.kind {
        FileKind::LocalDevice if !is_device(&file.link, file.stat.3) => {
            let name = device_name(file.stat.3);
            Ok(Way::Named(name.ok_or_else(|| RestoreError::Unfit("an unknown device".into()))?.as_bytes()))
        }
        FileKind::Directory if file.link.ends_with(b" (deleted)") && !is_there(&file.link) => {
            Ok(Way::Removed(nameless::base(file)?))
        }
        FileKind::Path { deleted: true } if is_directory || is_link => {
            Ok(Way::Removed(nameless::base(file)?))
        }
        FileKind::Path { deleted: true } => {
            let name = String::from_utf8_lossy(&file.link);
            Err(RestoreError::Unfit(format!("an O_PATH descriptor of a deleted file, {name}")))
        }
        _ => Ok(Way::Named(&file.link)),
    }
}

fn is_device(path: &[u8], device: u64) -> bool {
    nix::sys::stat::stat(OsStr::from_bytes(path))
        .is_ok_and(|found| found.st_mode & libc::S_IFMT == libc::S_IFCHR && found.st_rdev == device)
}

/// The usual name of a device that is the same on every machine (Documentation/admin-guide/devices.txt).
fn device_name(device: u64) -> Option<&'static str> {
    match (libc::major(device), libc::minor(device)) {
        (1, 3) => Some("/dev/null"),
        (1, 5) => Some("/dev/zero"),
        (1, 7) => Some("/dev/full"),
        (1, 8) => Some("/dev/random"),
        (1, 9) => Some("/dev/urandom"),
        _ => None,
    }
}

/// Opens a device by the name that it had. If that name has gone (a root directory of its own that was cleaned), the
/// usual name serves.
fn open_device(file: &OpenFile) -> Result<OwnedFd, Errno> {
    match way_to(file, false) {
        Ok(Way::Named(path)) => open_path(path, file),
        _ => Err(Errno::ENODEV),
    }
}

/// Opens a directory by its path, or makes a removed one: its name ends with the kernel's " (deleted)", and leads
/// nowhere.
fn open_directory(file: &OpenFile) -> Result<OwnedFd, RestoreError> {
    match way_to(file, false)? {
        Way::Removed(_) => nameless::open_removed_directory(file, flags_to_open(file)),
        Way::Named(path) => open_path(path, file).map_err(|errno| {
            RestoreError::file(format!("opening {}", String::from_utf8_lossy(&file.link)), errno)
        }),
    }
}

/// Makes something that was opened with O_PATH and has been removed: a directory, or a link with this target.
pub(super) fn open_removed_place(file: &OpenFile, target: Option<&[u8]>) -> Result<OwnedFd, RestoreError> {
    let flags = OFlag::from_bits_retain((file.flags as i32 & !ONCE) | libc::O_PATH);
    let path = match way_to(file, target.is_some())? {
        Way::Removed(path) | Way::Named(path) => path,
    };
    let mode = Mode::from_bits_truncate(file.stat.2 & 0o7777);
    let made = match target {
        Some(target) => nameless::removed_link(path, target, flags),
        None => nameless::removed_directory(path, mode, flags),
    };
    made.map_err(|errno| RestoreError::file(format!("making {}", String::from_utf8_lossy(&file.link)), errno))
}

/// Opens something that was opened with O_PATH, a symbolic link too.
fn open_place(file: &OpenFile) -> Result<OwnedFd, RestoreError> {
    let name = String::from_utf8_lossy(&file.link);
    let flags = (file.flags as i32 & !ONCE) | libc::O_PATH | libc::O_CLOEXEC;
    let opened = open(OsStr::from_bytes(&file.link), OFlag::from_bits_retain(flags), Mode::empty())
        .map_err(|errno| RestoreError::file(format!("opening {name}"), errno))?;
    let found = nix::sys::stat::fstat(&opened)
        .map_err(|errno| RestoreError::file(format!("looking at {name}"), errno))?;
    // Each node has its own inode of a device.
    let are_devices = [found.st_mode, file.stat.2].iter().all(|mode| mode & libc::S_IFMT == libc::S_IFCHR);
    if found.st_ino != file.stat.1 && !(are_devices && file.link.starts_with(b"/dev/")) {
        return Err(RestoreError::Unfit(format!("{name} has been replaced")));
    }
    Ok(opened)
}

fn open_namespace(file: &OpenFile) -> Result<OwnedFd, RestoreError> {
    let name = String::from_utf8_lossy(&file.link).into_owned();
    let kind = name.split(':').next().unwrap_or_default();
    let path = format!("/proc/self/ns/{kind}");
    let same =
        !kind.contains('/') && std::fs::read_link(&path).is_ok_and(|ours| ours.as_os_str() == name.as_str());
    if !same {
        return Err(RestoreError::Unfit(format!("the namespace {name} is another one here")));
    }
    open(path.as_str(), OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())
        .map_err(|errno| RestoreError::file(format!("opening {name}"), errno))
}

/// The flags for pidfd_open(2), from those of the open file. `PIDFD_THREAD` is `O_EXCL`.
fn pidfd_flags(flags: u32) -> u32 {
    let thread = if linux::kernel::version() >= (6, 9) { libc::O_EXCL } else { 0 };
    flags & (libc::O_NONBLOCK | thread) as u32
}

fn make_pidfd(pid: i32, flags: u32) -> Result<OwnedFd, Errno> {
    let flags = pidfd_flags(flags);
    if pid != 0 {
        return fd::pidfd_open_with(pid, flags);
    }
    // The process has ended and was waited for. A pidfd of any such process will do.
    let child = ended_child()?;
    let made = fd::pidfd_open_with(child, flags);
    wait::child(child)?;
    made
}

/// Makes pidfds, io_urings and epolls inside the task (of a guest, whose table another program has built). All else that the epolls
/// watch is there. Their targets are added when all epolls exist, as they may watch each other.
pub(super) fn make_inside(
    tracee: &mut Tracee,
    files: &FilesImage,
    is_guest: bool,
) -> Result<(), RestoreError> {
    for (index, file) in files.files.iter().enumerate() {
        if let FileKind::Pidfd { pid: pid @ 1.. } = &file.kind
            && number_of(files, index).is_some()
        {
            let args = [*pid as u64, pidfd_flags(file.flags).into(), 0, 0, 0, 0];
            let made = tracee.must(0, "opening a pidfd", libc::SYS_pidfd_open, args)?;
            place_inside(tracee, files, index, made)?;
        }
        if let FileKind::Uring(ring) = &file.kind {
            let made = super::urings::make_inside(tracee, ring, is_guest)?;
            place_inside(tracee, files, index, made)?;
        }
    }
    for index in epolls(files) {
        let args = [libc::EPOLL_CLOEXEC as u64, 0, 0, 0, 0, 0];
        let made = tracee.must(0, "making an epoll", libc::SYS_epoll_create1, args)?;
        place_inside(tracee, files, index, made)?;
    }
    super::watches::watch_at_hand(tracee, files)
}

/// Opens a guest's files of `/proc`, whose numbers other files have held so far. The task has its own credentials by now.
pub(super) fn open_proc_inside(
    tracee: &mut Tracee,
    files: &FilesImage,
    pid: i32,
) -> Result<(), RestoreError> {
    for (index, file) in files.files.iter().enumerate() {
        let Some(path) = proc_files::path_on_host(file, pid) else { continue };
        let Some(number) = number_of(files, index) else { continue };
        close_inside(tracee, number)?;
        let args = [libc::AT_FDCWD as u64, 0, flags_to_open(file) as u64, 0, 0, 0];
        let open = Call::must("opening a file of /proc", libc::SYS_openat, args).string(1, path.as_bytes());
        let made = tracee.must_all(0, &[open])?[0].value;
        if file.pos > 0 {
            tracee.must(
                0,
                "setting a file's position",
                libc::SYS_lseek,
                [made as u64, file.pos, 0, 0, 0, 0],
            )?;
        }
        place_inside(tracee, files, index, made)?;
    }
    Ok(())
}

/// Indices of the epolls that have a descriptor.
fn epolls(files: &FilesImage) -> Vec<usize> {
    let is_epoll = |index: &usize| matches!(files.files[*index].kind, FileKind::Epoll { .. });
    (0..files.files.len()).filter(is_epoll).filter(|&index| number_of(files, index).is_some()).collect()
}

fn number_of(files: &FilesImage, index: usize) -> Option<i32> {
    files.fds.iter().find(|fd| fd.file as usize == index).map(|fd| fd.fd)
}

/// Gives a file that was made inside the task its numbers.
pub(super) fn place_inside(
    tracee: &mut Tracee,
    files: &FilesImage,
    index: usize,
    made: i64,
) -> Result<(), RestoreError> {
    let mut placed = false;
    for fd in files.fds.iter().filter(|fd| fd.file as usize == index) {
        if i64::from(fd.fd) == made {
            placed = true;
            let flag = if fd.cloexec { libc::FD_CLOEXEC as u64 } else { 0 };
            let args = [made as u64, libc::F_SETFD as u64, flag, 0, 0, 0];
            tracee.must(0, "setting close-on-exec", libc::SYS_fcntl, args)?;
        } else {
            let flags = if fd.cloexec { libc::O_CLOEXEC as u64 } else { 0 };
            let args = [made as u64, fd.fd as u64, flags, 0, 0, 0];
            tracee.must(0, "placing a file", libc::SYS_dup3, args)?;
        }
    }
    if !placed {
        close_inside(tracee, made as i32)?;
    }
    Ok(())
}
