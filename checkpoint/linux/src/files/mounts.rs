//! Mounts that are attached nowhere, and end with their last user (open_tree(2), fsmount(2)).

use nix::NixPath;
use nix::errno::Errno;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

/// `OPEN_TREE_CLONE`, `FSOPEN_CLOEXEC` and `FSMOUNT_CLOEXEC`; `FSCONFIG_CMD_CREATE` (linux/mount.h).
const CLONE: i32 = 1;
const CLOEXEC: u32 = 1;
const CREATE: u32 = 6;

fn own(result: libc::c_long) -> Result<OwnedFd, Errno> {
    Errno::result(result).map(|fd| crate::fd::own(fd as i32))
}

/// A copy of the mount at `path`, in which nothing is mounted over any file.
pub fn without_submounts(path: &Path) -> Result<OwnedFd, Errno> {
    // SAFETY: the kernel reads a string that outlives the call.
    own(path.with_nix_path(|path| unsafe {
        libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), CLONE | libc::O_CLOEXEC)
    })?)
}

/// The root of a new tmpfs, in which everybody may make files.
pub fn scratch_folder() -> Result<OwnedFd, Errno> {
    // SAFETY: the kernel reads a constant string.
    let context = own(unsafe { libc::syscall(libc::SYS_fsopen, c"tmpfs".as_ptr(), CLOEXEC) })?;
    // SAFETY: this command takes no key and no value.
    Errno::result(unsafe {
        libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), CREATE, 0usize, 0usize, 0)
    })?;
    // SAFETY: plain numbers.
    own(unsafe { libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), CLOEXEC, 0) })
}
