//! The POSIX locks that a deputy holds for its guest.
//!
//! A process loses these locks when it closes any descriptor of the file (fcntl_locking(2)), and whoever waits then gets
//! them. So no descriptor of a locked file may be opened and closed in the deputy, as a rebuild does with other files.

use super::Deputy;
use crate::image::{FileKind, FilesImage, LockImage, LockKind};
use crate::inspect::locks::parse_all;
use crate::restore::locks::range;
use crate::tracee::{Call, Tracee, TraceeError};
use linux::file_lock::{self, RANGE_BYTES};
use linux::proc::{self, fdinfo::FdInfo};
use nix::errno::Errno;
use nix::sys::stat::{FileStat, fstat, stat};
use std::collections::BTreeSet;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The descriptors through which a process holds POSIX locks.
#[derive(Debug)]
pub struct Locks(Vec<Locked>);

#[derive(Debug)]
struct Locked {
    fd: i32,
    file: (u64, u64),
    access: i32,
    ranges: Vec<LockImage>,
}

fn identity(file: &FileStat) -> (u64, u64) {
    (file.st_dev, file.st_ino)
}

fn identity_of(pid: i32, fd: i32) -> Option<(u64, u64)> {
    stat(format!("/proc/{pid}/fd/{fd}").as_str()).ok().as_ref().map(identity)
}

impl Locks {
    /// Reads the locks that a process has taken through these descriptors.
    pub fn of(pid: i32, fds: &BTreeSet<i32>) -> Locks {
        let read = |&fd: &i32| {
            let info = FdInfo::parse(&proc::read(pid, &format!("fdinfo/{fd}")).ok()?)?;
            let mut ranges = parse_all(info.locks());
            ranges.retain(|lock| lock.kind == LockKind::Posix);
            Some(Locked {
                fd,
                file: identity_of(pid, fd)?,
                access: info.flags as i32 & libc::O_ACCMODE,
                ranges,
            })
        };
        Locks(fds.iter().filter_map(read).filter(|locked| !locked.ranges.is_empty()).collect())
    }

    /// Whether the process has no lock.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the process has locked a file that is open in this program.
    pub fn are_on(&self, file: BorrowedFd<'_>) -> bool {
        !self.is_empty()
            && fstat(file).is_ok_and(|file| self.0.iter().any(|locked| locked.file == identity(&file)))
    }

    /// Whether a lock was taken through this descriptor of the process.
    pub fn are_through(&self, fd: i32) -> bool {
        self.0.iter().any(|locked| locked.fd == fd)
    }

    /// The descriptor through which the process can map a file that it has locked.
    pub fn to_map(&self, file: &FileStat, writable: bool) -> Option<i32> {
        let allows = |access| access == libc::O_RDWR || access == libc::O_RDONLY && !writable;
        self.0
            .iter()
            .find(|locked| locked.file == identity(file) && allows(locked.access))
            .map(|locked| locked.fd)
    }

    /// Ends the locks on files on which the guest has none: it has lost them a moment ago.
    /// `files`: the guest's.
    pub fn keep_those_of(&mut self, tracee: &mut Tracee, files: &FilesImage) -> Result<(), TraceeError> {
        let is_held = |fd: i32| posix_locks(files).any(|(held, _)| held == fd);
        let held: BTreeSet<_> = self.0.iter().filter(|one| is_held(one.fd)).map(|one| one.file).collect();
        for lost in self.0.extract_if(.., |one| !held.contains(&one.file)) {
            let args = [lost.fd as u64, libc::F_SETLK as u64, 0, 0, 0, 0];
            tracee
                .must_all(0, &[Call::must("ending a lock", libc::SYS_fcntl, args).input(2, &unlock_all())])?;
        }
        Ok(())
    }

    /// Takes all locks once more. Some are lost for a moment if their file had to be opened after all:
    /// [`Self::to_map`] had no descriptor.
    pub fn renew(&self, tracee: &mut Tracee) -> Result<(), TraceeError> {
        for Locked { fd, ranges, .. } in &self.0 {
            for lock in ranges {
                let at = tracee.scratch();
                tracee.write_mem(at, &range(lock))?;
                tracee.must(
                    0,
                    "keeping a lock",
                    libc::SYS_fcntl,
                    [*fd as u64, libc::F_SETLK as u64, at, 0, 0, 0],
                )?;
            }
        }
        Ok(())
    }
}

/// The POSIX locks on home's files in a table of descriptors, each with a descriptor.
fn posix_locks(files: &FilesImage) -> impl Iterator<Item = (i32, &LockImage)> {
    let all = files.fds.iter().filter_map(|fd| Some((fd.fd, files.files.get(fd.file as usize)?)));
    all.filter(|(_, file)| matches!(file.kind, FileKind::Foreign { .. }))
        .flat_map(|(fd, file)| file.locks.iter().map(move |lock| (fd, lock)))
        .filter(|(_, lock)| lock.kind == LockKind::Posix)
}

/// Has a guest take on its host the locks that its deputy holds, so that the host's kernel shows when they end.
pub fn copy_locks(guest: &mut Tracee, files: &FilesImage) -> Result<(), TraceeError> {
    let take = |(fd, lock): (i32, &LockImage)| {
        let args = [fd as u64, libc::F_SETLK as u64, 0, 0, 0, 0];
        Call::must("taking a lock", libc::SYS_fcntl, args).input(2, &range(lock))
    };
    let calls: Vec<Call> = posix_locks(files).map(take).collect();
    if calls.is_empty() { Ok(()) } else { guest.must_all(0, &calls).map(drop) }
}

/// The locks that belong to an open file description of this program: those of flock(2), and OFD locks.
pub fn locks_of_description(file: BorrowedFd<'_>) -> Vec<LockImage> {
    let text = proc::read(std::process::id() as i32, &format!("fdinfo/{}", file.as_raw_fd()));
    let mut locks =
        text.ok().and_then(|text| Some(parse_all(FdInfo::parse(&text)?.locks()))).unwrap_or_default();
    locks.retain(|lock| matches!(lock.kind, LockKind::Flock | LockKind::Description));
    locks
}

/// Ends the locks of an open file description that it is not to have, and takes the `wanted` ones without waiting.
pub fn set_locks_of_description(file: BorrowedFd<'_>, wanted: &[LockImage]) -> Result<(), Errno> {
    if locks_of_description(file) == wanted {
        return Ok(());
    }
    file_lock::whole(file, libc::LOCK_UN)?;
    file_lock::set_range(file, &unlock_all())?;
    wanted.iter().try_for_each(|lock| match lock.kind {
        LockKind::Flock => file_lock::whole(file, if lock.exclusive { libc::LOCK_EX } else { libc::LOCK_SH }),
        _ => file_lock::set_range(file, &range(lock)),
    })
}

/// The `struct flock` that ends all locks on a file.
fn unlock_all() -> [u8; RANGE_BYTES] {
    let mut range =
        range(&LockImage { kind: LockKind::Posix, exclusive: false, start: 0, end: u64::MAX, pid: -1 });
    range[..2].copy_from_slice(&(libc::F_UNLCK as i16).to_le_bytes());
    range
}

impl Deputy {
    /// Ends the deputy's POSIX locks on the file of a descriptor. `false`: a stopped process makes no calls.
    pub fn unlock(&mut self, fd: i32) -> Result<bool, TraceeError> {
        Ok(self.lock(fd, libc::F_SETLK, &mut unlock_all())?.is_some())
    }

    /// Whether the deputy has POSIX locks on the file of `fd`, which it has taken through one of `fds`.
    pub fn has_locks(&self, fd: i32, fds: &BTreeSet<i32>) -> bool {
        let file = identity_of(self.pid, fd);
        let alike = fds.iter().copied().filter(|&other| other == fd || identity_of(self.pid, other) == file);
        !Locks::of(self.pid, &alike.collect()).is_empty()
    }

    /// The descriptors of the deputy that lead to the same file as `fd` does, except `fd`.
    pub fn others_of_file(&self, fd: i32) -> Vec<i32> {
        let Some(file) = identity_of(self.pid, fd) else { return Vec::new() };
        proc::fds(self.pid)
            .into_iter()
            .filter(|&other| other != fd && identity_of(self.pid, other) == Some(file))
            .collect()
    }
}
