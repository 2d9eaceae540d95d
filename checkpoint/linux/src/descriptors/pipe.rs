//! Looks into a pipe without consuming its content: tee(2), splice(2).

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use std::os::fd::{AsRawFd, BorrowedFd};

/// Size of a pipe's buffer, bytes (`F_GETPIPE_SZ`).
pub fn capacity(pipe: BorrowedFd<'_>) -> Result<u32, Errno> {
    fcntl(pipe, FcntlArg::F_GETPIPE_SZ).map(|size| size as u32)
}

/// Sets the size of a pipe's buffer, bytes (`F_SETPIPE_SZ`).
pub fn set_capacity(pipe: BorrowedFd<'_>, size: u32) -> Result<(), Errno> {
    let size = i32::try_from(size).map_err(|_| Errno::EINVAL)?;
    fcntl(pipe, FcntlArg::F_SETPIPE_SZ(size)).map(drop)
}

/// Number of bytes that a read would find (`FIONREAD`).
pub fn filled(pipe: BorrowedFd<'_>) -> Result<usize, Errno> {
    crate::socket::queued(pipe, false)
}

/// Copies up to `length` bytes from one pipe into another. They stay in the first pipe.
pub fn tee(from: BorrowedFd<'_>, to: BorrowedFd<'_>, length: usize) -> Result<usize, Errno> {
    // SAFETY: no pointers.
    let got = unsafe { libc::tee(from.as_raw_fd(), to.as_raw_fd(), length, libc::SPLICE_F_NONBLOCK) };
    Errno::result(got).map(|n| n as usize)
}

/// Moves up to `length` bytes from a pipe into a file, or into another pipe, which keeps the boundaries of their buffers.
pub fn splice(from: BorrowedFd<'_>, to: BorrowedFd<'_>, length: usize) -> Result<usize, Errno> {
    let none = std::ptr::null_mut();
    // SAFETY: null offsets are what pipes take, and stand for the position of a file.
    let got = unsafe {
        libc::splice(from.as_raw_fd(), none, to.as_raw_fd(), none, length, libc::SPLICE_F_NONBLOCK)
    };
    Errno::result(got).map(|n| n as usize)
}
