//! Restores what epolls and inotifies watch, when all of it is there.
//!
//! The kernel knows an epoll's target by its file and the number under which it was added. So a process that has the
//! file under that number adds it: the epoll's own process, or, if the number was closed or is another file's, a thread
//! of this program that puts the file there.

use crate::image::{EpollTarget, FileKind, FilesImage, OpenFile, ProcessImage, WatchImage};
use crate::inspect::shared_epolls::is_at_hand;
use crate::inspect::watches::{Mounts, ONLY_FLAGS, is_same, is_watched};
use crate::restore::RestoreError;
use crate::tracee::{Call, Tracee};
use linux::fd::copy_of;
use linux::{inotify, pipe, proc};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::epoll::{Epoll, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, mkdir, unlinkat};
use std::collections::BTreeSet;
use std::ffi::{CString, OsStr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

/// Tells all epolls and inotifies what to watch. One that several processes have is told once.
pub(crate) fn watch_all(images: &[ProcessImage], tracees: &mut [Tracee]) -> Result<(), RestoreError> {
    // Targets that are epolls come last: such a target is ready only when it has targets of its own.
    for nested in [false, true] {
        each_once(images, &mut |who, fd, file| match &file.kind {
            FileKind::Epoll { targets } => watch(images, &mut tracees[who], who, fd, targets, nested),
            _ => Ok(()),
        })?;
    }
    let mut mounts = Mounts::default();
    each_once(images, &mut |who, fd, file| match &file.kind {
        FileKind::Inotify { watches } => watch_files(images, images[who].pid, fd, watches, &mut mounts),
        _ => Ok(()),
    })
}

/// Each epoll in the table of a process that moves: its number, and the targets that this process is to add.
fn epolls_of(files: &FilesImage) -> impl Iterator<Item = (i32, &[EpollTarget])> {
    files.files.iter().zip(files.first_fds()).filter_map(|(file, fd)| match &file.kind {
        FileKind::Epoll { targets } | FileKind::SharedEpoll { targets } => Some((fd?, &targets[..])),
        _ => None,
    })
}

/// Has a process that moves add the targets that it has under their numbers. Edges are told again, as another one may have come
/// meanwhile. A target can be refused: only a host's kernel watches regular files.
pub(super) fn watch_at_hand(tracee: &mut Tracee, files: &FilesImage) -> Result<(), RestoreError> {
    for (fd, targets) in epolls_of(files) {
        let change = |how, target: &EpollTarget| control(Call::may, how, fd, target);
        let (mut disarmed, mut rest): (Vec<_>, Vec<_>) =
            targets.iter().filter(|target| is_at_hand(target)).partition(|target| is_disarmed(target));
        // The wait below could take the event of a target that a relative has added.
        let is_empty = |info: Vec<u8>| memchr::memmem::find(&info, b"tfd:").is_none();
        if !disarmed.is_empty() && !proc::read(tracee.pid(), &format!("fdinfo/{fd}")).is_ok_and(is_empty) {
            rest.append(&mut disarmed);
        }
        for target in disarmed {
            // The kernel adds errors and hang-ups to each target. Only an event takes these away.
            let take = Call::may("taking an event", libc::SYS_epoll_wait, [fd as u64, 0, 1, 0, 0, 0]);
            let both = [change(libc::EPOLL_CTL_ADD, &armed(target)), take.output(1, size_of::<EpollEvent>())];
            if tracee.must_all(0, &both)?[1].value != 1 {
                tracee.must_all(0, &[change(libc::EPOLL_CTL_DEL, target)])?;
                rest.push(target);
            }
        }
        let calls: Vec<Call> = rest.into_iter().map(|target| change(libc::EPOLL_CTL_ADD, target)).collect();
        tracee.must_all(0, &calls)?;
    }
    Ok(())
}

/// Adds the other targets, when all processes of a move have their descriptors. `pids`: their numbers on this node.
pub fn watch_closed(images: &[ProcessImage], pids: &[i32]) -> Result<(), RestoreError> {
    for (image, &pid) in images.iter().zip(pids) {
        for (fd, targets) in epolls_of(&image.files) {
            for target in targets.iter().filter(|target| !is_at_hand(target)) {
                let holder = if target.at.0 == 0 { image.pid } else { target.at.0 };
                let (_, &holder) =
                    images.iter().zip(pids).find(|(it, _)| it.pid == holder).ok_or_else(no_holder)?;
                match change_elsewhere((pid, fd), holder, target, libc::EPOLL_CTL_ADD) {
                    Ok(()) | Err(Errno::EPERM) => {}
                    Err(errno) => return Err(failed(image.pid, fd)(errno)),
                }
            }
        }
    }
    Ok(())
}

fn no_holder() -> RestoreError {
    RestoreError::inconsistent("what an epoll watches")
}

/// Whether a one-shot target has told its event.
fn is_disarmed(target: &EpollTarget) -> bool {
    target.events & !ONLY_FLAGS == 0
}

/// Calls `work` with each open file description: the index of a process that has it, its number there, and the file.
fn each_once(
    images: &[ProcessImage],
    work: &mut dyn FnMut(usize, i32, &OpenFile) -> Result<(), RestoreError>,
) -> Result<(), RestoreError> {
    let mut done = BTreeSet::new();
    for (who, image) in images.iter().enumerate() {
        for (file, fd) in image.files.files.iter().zip(image.files.first_fds()) {
            let Some(fd) = fd else { continue };
            if file.shared == 0 || done.insert(file.shared) {
                work(who, fd, file)?;
            }
        }
    }
    Ok(())
}

fn failed(pid: i32, fd: i32) -> impl Fn(Errno) -> RestoreError {
    move |errno| RestoreError::file(format!("restoring what fd {fd} of process {pid} watches"), errno)
}

/// Adds an epoll's targets: those that are epolls themselves (`nested`), or the others.
fn watch(
    images: &[ProcessImage],
    tracee: &mut Tracee,
    who: usize,
    fd: i32,
    targets: &[EpollTarget],
    nested: bool,
) -> Result<(), RestoreError> {
    let image = &images[who];
    let holder = |target: &EpollTarget| match target.at.0 {
        0 => Some(image),
        pid => images.iter().find(|image| image.pid == pid),
    };
    let kind = |target: &EpollTarget| {
        let files = &holder(target)?.files;
        let place = files.fds.binary_search_by_key(&target.at.1, |fd| fd.fd).ok()?;
        Some(&files.files.get(files.fds[place].file as usize)?.kind)
    };
    let is_nested = |target: &&EpollTarget| matches!(kind(target), Some(FileKind::Epoll { .. })) == nested;
    let mut rest = Vec::new();
    for target in targets.iter().filter(is_nested) {
        let own = is_at_hand(target);
        if own && !target.spent {
            rest.push(*target);
            continue;
        }
        // These targets come first, as long as nothing else in the epoll can be ready.
        let at = failed(image.pid, fd);
        let of = holder(target).ok_or_else(no_holder)?.pid;
        match own {
            true => add_all(tracee, fd, &[armed(target)])?,
            false => {
                change_elsewhere((image.pid, fd), of, &armed(target), libc::EPOLL_CTL_ADD).map_err(&at)?
            }
        }
        if target.spent {
            let is_pipe = matches!(kind(target), Some(FileKind::Pipe { internal: true }));
            spend(tracee, (image.pid, fd), of, is_pipe, target)?;
        }
    }
    add_all(tracee, fd, &rest)
}

/// The target as it is to be added. A one-shot target that has told its event gets all events, so that anything makes
/// it tell once more.
fn armed(target: &EpollTarget) -> EpollTarget {
    let all = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLPRI | EpollFlags::EPOLLRDHUP;
    EpollTarget { events: target.events | if is_disarmed(target) { all.bits() as u32 } else { 0 }, ..*target }
}

fn add_all(tracee: &mut Tracee, epoll: i32, targets: &[EpollTarget]) -> Result<(), RestoreError> {
    let calls: Vec<Call> =
        targets.iter().map(|target| control(Call::must, libc::EPOLL_CTL_ADD, epoll, target)).collect();
    tracee.must_all(0, &calls)?;
    Ok(())
}

fn control(
    call: fn(&'static str, libc::c_long, [u64; 6]) -> Call,
    how: i32,
    epoll: i32,
    target: &EpollTarget,
) -> Call {
    // struct epoll_event is packed on x86-64.
    let mut event = target.events.to_le_bytes().to_vec();
    event.extend_from_slice(&target.data.to_le_bytes());
    let args = [epoll as u64, how as u64, target.fd as u64, 0, 0, 0];
    call("watching a file", libc::SYS_epoll_ctl, args).input(3, &event)
}

/// Adds or changes a target whose number does not lead to its file any more. The process `holder` has the file.
fn change_elsewhere(epoll: (i32, i32), holder: i32, target: &EpollTarget, how: i32) -> Result<(), Errno> {
    linux::epoll::change_from_outside(epoll, (holder, target.at.1), target.fd, &|epoll, file| {
        let mut event = EpollEvent::new(EpollFlags::from_bits_retain(target.events as i32), target.data);
        if how == libc::EPOLL_CTL_MOD { epoll.modify(file, &mut event) } else { epoll.add(file, event) }
    })
}

/// Takes the event of a target, as the event had been taken before the dump.
fn spend(
    tracee: &mut Tracee,
    (pid, fd): (i32, i32),
    holder: i32,
    is_pipe: bool,
    target: &EpollTarget,
) -> Result<(), RestoreError> {
    let at = failed(pid, fd);
    let (epoll, file) = (Epoll(copy_of(pid, fd).map_err(&at)?), copy_of(holder, target.at.1).map_err(&at)?);
    let take = || {
        let mut events = [EpollEvent::empty()];
        epoll.wait(&mut events, EpollTimeout::ZERO)
    };
    if take().map_err(&at)? > 0 {
        return Ok(());
    }
    if is_pipe && is_disarmed(target) {
        // A byte is written to the pipe, and read again.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let both = open(path.as_str(), OFlag::O_RDWR | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC, Mode::empty());
        let both = both.map_err(&at)?;
        if pipe::filled(both.as_fd()).map_err(&at)? == 0 && nix::unistd::write(&both, b"x").is_ok() {
            let taken = take();
            nix::unistd::read(&both, &mut [0]).map_err(&at)?;
            if taken.map_err(&at)? > 0 {
                return Ok(());
            }
        }
    }
    if !is_disarmed(target) {
        return Ok(());
    }
    // The target is not ready for anything. It gets the events that it had, to which the kernel adds errors and
    // hang-ups.
    match is_at_hand(target) {
        true => tracee.must_all(0, &[control(Call::must, libc::EPOLL_CTL_MOD, fd, target)]).map(drop)?,
        false => change_elsewhere((pid, fd), holder, target, libc::EPOLL_CTL_MOD).map_err(&at)?,
    }
    Ok(())
}

/// Adds the watches of an inotify, under the same numbers.
fn watch_files(
    images: &[ProcessImage],
    pid: i32,
    fd: i32,
    watches: &[WatchImage],
    mounts: &mut Mounts,
) -> Result<(), RestoreError> {
    let at = failed(pid, fd);
    let copy = copy_of(pid, fd).map_err(&at)?;
    let mut last = 0;
    for watch in watches {
        if watch.wd <= last {
            return Err(RestoreError::inconsistent("numbers of watches"));
        }
        last = watch.wd;
        let file = match watch.path.is_empty() {
            true => Some(find_open(images, watch)?),
            false => find(watch, mounts),
        };
        let Some(file) = file else {
            watch_removed(copy.as_fd(), watch).map_err(&at)?;
            continue;
        };
        let path = CString::new(format!("/proc/self/fd/{}", file.as_raw_fd())).expect("no NUL in a number");
        inotify::watch(copy.as_fd(), &path, watch.mask, watch.wd).map_err(&at)?;
    }
    Ok(())
}

/// Watches a file that is removed at once, in place of one that was removed since the dump. The kernel tells the
/// program what it would have told it then (`IN_DELETE_SELF`, `IN_IGNORED`).
fn watch_removed(inotify: BorrowedFd<'_>, watch: &WatchImage) -> Result<(), Errno> {
    // The file is not made where the old one was: a program that watches that place would be told of it.
    let path = std::env::temp_dir().join(format!("migckpt-{}-{}", std::process::id(), watch.wd));
    let is_directory = watch.mask & libc::IN_ONLYDIR != 0;
    match is_directory {
        true => mkdir(&path, Mode::S_IRWXU)?,
        false => drop(open(&path, OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC, Mode::S_IRUSR)?),
    }
    let name = CString::new(path.as_os_str().as_bytes()).map_err(|_| Errno::EINVAL);
    let watched = name.and_then(|name| inotify::watch(inotify, &name, watch.mask, watch.wd));
    let flag = if is_directory { UnlinkatFlags::RemoveDir } else { UnlinkatFlags::NoRemoveDir };
    unlinkat(nix::fcntl::AT_FDCWD, &path, flag)?;
    watched
}

/// Opens the watched file by its path, or wherever it has been moved. `None`: the file does not exist any more.
fn find(watch: &WatchImage, mounts: &mut Mounts) -> Option<OwnedFd> {
    if is_watched(&watch.path, watch) {
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        if let Ok(file) = open(OsStr::from_bytes(&watch.path), flags, Mode::empty()) {
            return Some(file);
        }
    }
    mounts.open_watched(watch).next()
}

/// Opens a removed file by the descriptor of a process that has it open.
fn find_open(images: &[ProcessImage], watch: &WatchImage) -> Result<OwnedFd, RestoreError> {
    let lacks = || RestoreError::Unfit("the image lacks a removed file that is watched for changes".into());
    let open = images.iter().find_map(|image| {
        let files = image.files.files.iter().zip(image.files.first_fds());
        let mut same = files.filter(|(file, _)| is_same(watch, file.stat.0, file.stat.1));
        same.find_map(|(_, fd)| Some((image.pid, fd?)))
    });
    let (pid, fd) = open.ok_or_else(lacks)?;
    copy_of(pid, fd).map_err(failed(pid, fd))
}
