//! Copies of files that share their blocks with the original (ioctl_ficlone(2)).

use nix::errno::Errno;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Gives an empty file the contents of another one on the same file system. The kernel first writes the original's dirty
/// pages to the disk (`generic_remap_file_range_prep`, fs/remap_range.c). XFS, btrfs and ZFS can do this; ext4 cannot.
pub fn share(original: BorrowedFd<'_>, copy: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: the argument is a descriptor, and both descriptors are open during the call.
    Errno::result(unsafe { libc::ioctl(copy.as_raw_fd(), libc::FICLONE, original.as_raw_fd()) }).map(drop)
}
