//! Reads and writes with per-call flags: preadv2(2) and pwritev2(2).
//!
//! The offset -1 means the open file's own position. It also suits pipes and terminals.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The call does not wait. Files that cannot promise that return `EOPNOTSUPP`.
pub const NOWAIT: i32 = 0x8;
/// Reads at `offset`.
pub fn read(fd: BorrowedFd<'_>, out: &mut [u8], offset: i64, flags: i32) -> io::Result<usize> {
    let part = libc::iovec { iov_base: out.as_mut_ptr().cast(), iov_len: out.len() };
    // SAFETY: one iovec over a live, writable slice; the kernel writes at most its length.
    let got = unsafe { libc::preadv2(fd.as_raw_fd(), &part, 1, offset, flags) };
    usize::try_from(got).map_err(|_| io::Error::last_os_error())
}

/// Writes at `offset`.
pub fn write(fd: BorrowedFd<'_>, data: &[u8], offset: i64, flags: i32) -> io::Result<usize> {
    let part = libc::iovec { iov_base: data.as_ptr().cast_mut().cast(), iov_len: data.len() };
    // SAFETY: one iovec over a live slice; the kernel only reads from it.
    let put = unsafe { libc::pwritev2(fd.as_raw_fd(), &part, 1, offset, flags) };
    usize::try_from(put).map_err(|_| io::Error::last_os_error())
}

/// Copies up to `length` bytes between two files without moving their positions
/// (copy_file_range(2)).
pub fn copy_range(
    from: BorrowedFd<'_>,
    offset_in: i64,
    to: BorrowedFd<'_>,
    offset_out: i64,
    length: usize,
) -> io::Result<usize> {
    let (mut offset_in, mut offset_out) = (offset_in as u64, offset_out as u64);
    Ok(rustix::fs::copy_file_range(from, Some(&mut offset_in), to, Some(&mut offset_out), length)?)
}
