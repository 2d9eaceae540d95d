//! Checks the files that a move has opened again by their names, which others may have got at any moment.

use crate::proto::INODE_BITS;
use linux::file_identity;
use linux::mapping::MappedFile;
use linux::statx::statx_fd;
use std::os::fd::BorrowedFd;

/// Whether two inode numbers, each of home or of a host, are known to be of two files.
fn differ(one: u64, other: u64) -> bool {
    (one ^ other).trailing_zeros() < INODE_BITS
}

/// Whether a descriptor is not of the mapped file by whose name it was opened.
pub fn is_another_file(pid: i32, fd: i32, mapped: &MappedFile) -> bool {
    // A handle names the file itself, and each node has its own devices.
    !mapped.path.starts_with(b"/.migd-")
        && file_identity::of(format!("/proc/{pid}/fd/{fd}").as_ref())
            .is_ok_and(|found| found.is(libc::S_IFREG) && differ(found.ino, mapped.ino))
}

/// Whether a process in a sandbox has opened another of home's directories than that of this inode number. Home does not lead
/// it past names that the host remembers.
pub fn is_another_directory(opened: BorrowedFd<'_>, inode: u64) -> bool {
    let found = statx_fd(opened, libc::AT_STATX_DONT_SYNC).ok().filter(|found| differ(found.stx_ino, inode));
    found.is_some_and(|found| {
        let device = libc::makedev(found.stx_dev_major, found.stx_dev_minor);
        file_identity::of("/".as_ref()).is_ok_and(|root| root.dev == device && root.ino != found.stx_ino)
    })
}
