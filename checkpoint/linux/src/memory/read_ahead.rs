//! process_madvise(2) with `MADV_WILLNEED`: reads mapped files of another process into the page cache. The process may
//! run or be stopped.

use nix::errno::Errno;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Begins to read the files that are mapped from `start` to `end`. Does not wait for the data.
pub fn will_need(pidfd: BorrowedFd<'_>, start: u64, end: u64) -> Result<(), Errno> {
    let range =
        libc::iovec { iov_base: start as *mut libc::c_void, iov_len: end.saturating_sub(start) as usize };
    // SAFETY: the kernel reads the one range from our memory; what it names is the other process' memory, which no
    // advice of this kind changes.
    let got = unsafe {
        let (fd, advice) = (pidfd.as_raw_fd(), libc::MADV_WILLNEED);
        libc::syscall(libc::SYS_process_madvise, fd, &raw const range, 1usize, advice, 0u32)
    };
    Errno::result(got).map(drop)
}
