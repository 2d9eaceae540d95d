//! The memory of a POSIX semaphore (sem_overview(7)), which this process uses in place of another one.

use crate::memory::own_mapping::{OwnMapping, READ_WRITE};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::stat::fstat;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicU64;

/// Length of a semaphore's file, bytes.
pub const SIZE: u64 = size_of::<libc::sem_t>() as u64;

/// A semaphore that is mapped into this process.
#[derive(Debug)]
pub struct Semaphore {
    mapping: OwnMapping,
    file: OwnedFd,
}

/// A lock of the first byte behind the file's end.
fn mark(kind: i32) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: SIZE as i64,
        l_len: 1,
        l_pid: 0,
    }
}

/// Whether any process has this file as a [`Semaphore`].
pub fn is_served(file: BorrowedFd<'_>) -> bool {
    let mut found = mark(libc::F_WRLCK);
    has_its_size(file)
        && fcntl(file, FcntlArg::F_OFD_GETLK(&mut found)).is_ok()
        && found.l_type == libc::F_RDLCK as i16
}

/// Whether a file is as long as a semaphore.
pub fn has_its_size(file: BorrowedFd<'_>) -> bool {
    fstat(file).is_ok_and(|found| found.st_size as u64 == SIZE)
}

impl Semaphore {
    /// Maps a file, and marks it for [`is_served`] as long as this open file description lives.
    pub fn map(file: OwnedFd) -> Result<Semaphore, Errno> {
        fcntl(&file, FcntlArg::F_OFD_SETLK(&mark(libc::F_RDLCK)))?;
        let mapping = OwnMapping::new(Some((file.as_fd(), 0)), SIZE as usize, READ_WRITE, libc::MAP_SHARED)?;
        Ok(Semaphore { mapping, file })
    }

    /// The eight bytes that contain this offset. `EFAULT`: the file is shorter.
    pub fn word(&self, offset: u64) -> Result<&AtomicU64, Errno> {
        if offset >= SIZE.min(fstat(&self.file)?.st_size as u64) {
            return Err(Errno::EFAULT);
        }
        // SAFETY: aligned, and inside of the mapping, which lives as long as `self`. This process has no other way to these bytes.
        Ok(unsafe { AtomicU64::from_ptr(self.mapping.start().add((offset & !7) as usize).cast()) })
    }

    /// Sleeps until a wake-up, if the four bytes at `offset` have this value (futex(2)).
    pub fn wait(&self, offset: u64, value: u32) -> Result<u64, Errno> {
        self.futex(offset, libc::FUTEX_WAIT, value)
    }

    /// Wakes up to `count` threads that sleep at `offset`, and returns their number.
    pub fn wake(&self, offset: u64, count: u32) -> Result<u64, Errno> {
        self.futex(offset, libc::FUTEX_WAKE, count)
    }

    fn futex(&self, offset: u64, operation: i32, value: u32) -> Result<u64, Errno> {
        self.word(offset)?;
        let at = self.mapping.start().wrapping_add(offset as usize);
        // SAFETY: these two operations write no memory, and the time-out is null.
        let result = unsafe { libc::syscall(libc::SYS_futex, at, operation, value, 0usize) };
        Errno::result(result).map(|count| count as u64)
    }
}
