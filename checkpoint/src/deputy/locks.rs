//! The POSIX locks that a deputy holds for its guest.
//!
//! A process loses these locks when it closes any descriptor of the file (fcntl_locking(2)), and whoever waits then gets
//! them. So no descriptor of a locked file may be opened and closed in the deputy, as a rebuild does with other files.

use super::Deputy;
use crate::image::{LockImage, LockKind};
use crate::inspect::locks::parse_all;
use crate::restore::locks::range;
use crate::tracee::{Tracee, TraceeError};
use linux::proc::{self, fdinfo::FdInfo};
use nix::sys::stat::{FileStat, fstat, stat};
use std::collections::BTreeSet;
use std::os::fd::BorrowedFd;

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

impl Deputy {
    /// The descriptors of the deputy that lead to the same file as `fd` does, except `fd`.
    pub fn others_of_file(&self, fd: i32) -> Vec<i32> {
        let Some(file) = identity_of(self.pid, fd) else { return Vec::new() };
        proc::fds(self.pid)
            .into_iter()
            .filter(|&other| other != fd && identity_of(self.pid, other) == Some(file))
            .collect()
    }
}
