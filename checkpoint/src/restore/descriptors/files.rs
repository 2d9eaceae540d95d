//! Opens files inside a task, makes open file descriptions in this process, and makes epolls.

use super::inside::{close_inside, place_inside};
use super::nameless;
use crate::image::{FileKind, FilesImage, OpenFile};
use crate::inspect::proc_files;
use crate::restore::RestoreError;
use crate::tracee::{Call, Tracee};
use linux::fork::ended_child;
use linux::{fd, file_owner, inotify, netdevice, timerfd, wait};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::epoll::{Epoll, EpollCreateFlags};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use nix::sys::stat::Mode;
use nix::unistd::{Whence, lseek};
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
    // Only F_SETFL makes O_ASYNC work ([`crate::restore::family::locks::set_owners`]).
    | libc::O_ASYNC
    | 0x20;

/// Makes an open file description like the recorded one, in this process: for things that are the same on every node,
/// and for files and directories by their path. Epolls and inotifies do not watch anything yet.
pub fn make_local(file: &OpenFile) -> Result<OwnedFd, RestoreError> {
    let failed = failure("making", file);
    let nonblocking = file.flags as i32 & libc::O_NONBLOCK != 0;
    let mut of_socket = SockFlag::SOCK_CLOEXEC;
    of_socket.set(SockFlag::SOCK_NONBLOCK, nonblocking);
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
            socket(AddressFamily::Unix, kind, of_socket, None).map_err(failed)
        }
        FileKind::OwnConnection { family } => {
            linux::socket::make(*family, libc::SOCK_STREAM | of_socket.bits(), 0).map_err(failed)
        }
        FileKind::Uring(ring) => super::urings::make(ring),
        FileKind::RouteSocket => {
            let made = socket(AddressFamily::Netlink, SockType::Raw, of_socket, SockProtocol::NetlinkRoute)
                .map_err(failed)?;
            if file.pos != 0 {
                // glibc takes only answers to the port that it knows. That may be taken by a relative with the same socket, of
                // which a child mostly has no use.
                let _ = netdevice::bind(made.as_fd(), file.pos as u32);
            }
            Ok(made)
        }
        FileKind::SignalFd { mask } => linux::signalfd::make(*mask, nonblocking).map_err(failed),
        other => Err(RestoreError::Unfit(format!(
            "{} cannot be made anew ({other:?})",
            String::from_utf8_lossy(&file.link)
        ))),
    }
}

fn failure(doing: &'static str, file: &OpenFile) -> impl Fn(Errno) -> RestoreError + Copy {
    move |errno| RestoreError::file(format!("{doing} {}", String::from_utf8_lossy(&file.link)), errno)
}

/// Flags to open a file once more.
pub(crate) fn flags_to_open(file: &OpenFile) -> i32 {
    (file.flags as i32 & !ONCE) | libc::O_CLOEXEC | libc::O_NOCTTY
}

fn open_path(path: &[u8], file: &OpenFile) -> Result<OwnedFd, Errno> {
    let flags = OFlag::from_bits_retain(flags_to_open(file));
    let opened = open(OsStr::from_bytes(path), flags, Mode::empty())?;
    set_position(file, &opened)?;
    Ok(opened)
}

/// Sets the position, and the hint for writes.
pub(crate) fn set_position(file: &OpenFile, opened: &OwnedFd) -> Result<(), Errno> {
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
pub(crate) enum Reopen<'a> {
    /// The file is opened by this path.
    Named(&'a [u8]),
    /// The file is made anew with this name, and loses the name again.
    Removed(&'a [u8]),
}

/// The way to a file, directory, device or place of the image. `is_link`: a removed symbolic link, whose target is
/// known.
pub(crate) fn way_to(file: &OpenFile, is_link: bool) -> Result<Reopen<'_>, RestoreError> {
    let is_there = |path: &[u8]| std::fs::symlink_metadata(OsStr::from_bytes(path)).is_ok();
    let is_directory = file.stat.2 & libc::S_IFMT == libc::S_IFDIR;
    match &file.kind {
        FileKind::LocalDevice if !is_device(&file.link, file.stat.3) => {
            let name = device_name(file.stat.3);
            Ok(Reopen::Named(name.ok_or_else(|| RestoreError::Unfit("an unknown device".into()))?.as_bytes()))
        }
        FileKind::Directory if file.link.ends_with(b" (deleted)") && !is_there(&file.link) => {
            Ok(Reopen::Removed(nameless::base(file)?))
        }
        FileKind::Path { deleted: true } if is_directory || is_link => {
            Ok(Reopen::Removed(nameless::base(file)?))
        }
        FileKind::Path { deleted: true } => {
            let name = String::from_utf8_lossy(&file.link);
            Err(RestoreError::Unfit(format!("an O_PATH descriptor of a deleted file, {name}")))
        }
        _ => Ok(Reopen::Named(&file.link)),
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
        Ok(Reopen::Named(path)) => open_path(path, file),
        _ => Err(Errno::ENODEV),
    }
}

/// Opens a directory by its path, or makes a removed one: its name ends with the kernel's " (deleted)", and leads
/// nowhere.
fn open_directory(file: &OpenFile) -> Result<OwnedFd, RestoreError> {
    match way_to(file, false)? {
        Reopen::Removed(path) => {
            let mode = Mode::from_bits_truncate(file.stat.2 & 0o7777);
            let flags = OFlag::from_bits_retain(flags_to_open(file));
            nameless::removed_directory(path, mode, flags).map_err(failure("making", file))
        }
        Reopen::Named(path) => open_path(path, file).map_err(failure("opening", file)),
    }
}

/// Makes something that was opened with O_PATH and has been removed: a directory, or a link with this target.
pub(crate) fn open_removed_place(file: &OpenFile, target: Option<&[u8]>) -> Result<OwnedFd, RestoreError> {
    let flags = OFlag::from_bits_retain((file.flags as i32 & !ONCE) | libc::O_PATH);
    let (Reopen::Removed(path) | Reopen::Named(path)) = way_to(file, target.is_some())?;
    let mode = Mode::from_bits_truncate(file.stat.2 & 0o7777);
    let made = match target {
        Some(target) => nameless::removed_link(path, target, flags),
        None => nameless::removed_directory(path, mode, flags),
    };
    made.map_err(failure("making", file))
}

/// Opens something that was opened with O_PATH, a symbolic link too.
fn open_place(file: &OpenFile) -> Result<OwnedFd, RestoreError> {
    let name = String::from_utf8_lossy(&file.link);
    let flags = (file.flags as i32 & !ONCE) | libc::O_PATH | libc::O_CLOEXEC;
    let opened = open(OsStr::from_bytes(&file.link), OFlag::from_bits_retain(flags), Mode::empty())
        .map_err(failure("opening", file))?;
    let found = nix::sys::stat::fstat(&opened).map_err(failure("looking at", file))?;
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
    open(path.as_str(), OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty()).map_err(failure("opening", file))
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
pub(crate) fn make_inside(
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
pub(crate) fn open_proc_inside(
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
