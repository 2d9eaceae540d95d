//! The special calls of the home file system: a remount, an ioctl of `/dev/fuse`, and a private one for any file under the mount.
//!
//! The host answers the last without a round trip to home (see `homefs`). FUSE passes "restricted" ioctls, whose size and
//! direction are in the command word, to the server with their data (`fs/fuse/ioctl.c`, `fuse_do_ioctl`). `_IOR`
//! returns eight bytes.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;

mod raw {
    nix::ioctl_read!(handle_of, b'm', 1, u64);
    // `struct fuse_backing_map`: a descriptor, flags and padding.
    nix::ioctl_write_ptr!(backing_open, 229, 1, [i32; 4]);
}

/// The command word, as it appears in a FUSE_IOCTL request.
pub const HANDLE_OF: u32 = nix::request_code_read!(b'm', 1, std::mem::size_of::<u64>()) as u32;

/// The home handle behind an open file of the home file system; `ENOTTY` for any other file.
pub fn handle_of(fd: BorrowedFd<'_>) -> io::Result<u64> {
    let mut handle = 0u64;
    // SAFETY: the command is `_IOR('m', 1, u64)`, so the kernel writes at most eight bytes to the
    // pointer, which is to a live u64 of our own; the descriptor is open for the call's length.
    unsafe { raw::handle_of(fd.as_raw_fd(), &mut handle) }?;
    Ok(handle)
}

/// Lets answers to OPEN name `file` as the one that the kernel reads and maps, by the number that is returned
/// (`FUSE_DEV_IOC_BACKING_OPEN`, Linux 6.9). `EPERM`: the caller is not the machine's root, or INIT has not asked for this.
pub fn add_backing_file(device: BorrowedFd<'_>, file: BorrowedFd<'_>) -> nix::Result<i32> {
    // SAFETY: the kernel reads 16 bytes, which the array has.
    unsafe { raw::backing_open(device.as_raw_fd(), &[file.as_raw_fd(), 0, 0, 0]) }
}

/// Has the kernel drop all names of a file system that nobody uses, with their files and pages. That is the only effect of a
/// remount without options (`reconfigure_super`, fs/super.c). `root` is the root of a mount, in any namespace.
pub fn drop_unused_names(root: BorrowedFd<'_>) -> nix::Result<()> {
    // `FSPICK_CLOEXEC | FSPICK_EMPTY_PATH` and `FSCONFIG_CMD_RECONFIGURE`, of linux/mount.h.
    const PICK: u32 = 1 | 8;
    const RECONFIGURE: u32 = 7;
    // SAFETY: the kernel only reads the empty string.
    let context =
        Errno::result(unsafe { libc::syscall(libc::SYS_fspick, root.as_raw_fd(), c"".as_ptr(), PICK) })?;
    let context = crate::fd::own(context as i32);
    // SAFETY: this command takes no pointer.
    Errno::result(unsafe {
        libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), RECONFIGURE, 0usize, 0usize, 0)
    })
    .map(drop)
}
