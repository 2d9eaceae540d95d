//! Marks of fanotify(7) for groups that another thread has made, which nix cannot take by their descriptor.

use nix::errno::Errno;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Has a group hear of the last close of each open file description of a file.
pub fn mark_closes(group: BorrowedFd<'_>, file: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: without a path, the kernel marks the open file, and reads no memory.
    let marked = unsafe {
        libc::fanotify_mark(
            group.as_raw_fd(),
            libc::FAN_MARK_ADD,
            libc::FAN_CLOSE,
            file.as_raw_fd(),
            std::ptr::null(),
        )
    };
    Errno::result(marked).map(drop)
}
