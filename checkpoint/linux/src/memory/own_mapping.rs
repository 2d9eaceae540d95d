//! Mappings in this process (mmap(2)).

use nix::errno::Errno;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The protection of memory that is read and written.
pub const READ_WRITE: i32 = libc::PROT_READ | libc::PROT_WRITE;

/// A mapping that lasts as long as this value.
#[derive(Debug)]
pub struct OwnMapping {
    start: usize,
    length: usize,
}

impl OwnMapping {
    /// Maps a file from an offset on, or else new memory. The kernel chooses the place.
    pub fn new(
        file: Option<(BorrowedFd<'_>, i64)>,
        length: usize,
        prot: i32,
        flags: i32,
    ) -> Result<OwnMapping, Errno> {
        let (fd, offset, flags) = match file {
            Some((file, offset)) => (file.as_raw_fd(), offset, flags),
            None => (-1, 0, flags | libc::MAP_ANONYMOUS),
        };
        // SAFETY: a new mapping where the kernel finds room: no memory of ours is touched.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), length, prot, flags & !libc::MAP_FIXED, fd, offset) };
        Ok(OwnMapping { start: Errno::result(start)? as usize, length })
    }

    /// The first byte. No use of the pointer may outlive `self`.
    pub fn start(&self) -> *mut u8 {
        self.start as *mut u8
    }

    /// Length of the mapping, bytes.
    pub fn length(&self) -> usize {
        self.length
    }
}

impl Drop for OwnMapping {
    fn drop(&mut self) {
        // SAFETY: mapped by `new`, and no reference into it outlives `self`.
        unsafe { libc::munmap(self.start().cast(), self.length) };
    }
}
