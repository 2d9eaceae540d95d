//! Mounts that are attached nowhere, and end with their last user (open_tree(2), fsmount(2)).

use nix::NixPath;
use nix::errno::Errno;
use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// `OPEN_TREE_CLONE`, `FSOPEN_CLOEXEC`, `FSPICK_CLOEXEC` and `FSMOUNT_CLOEXEC`; `FSCONFIG_CMD_CREATE` and `_RECONFIGURE` (linux/mount.h).
const CLONE: i32 = 1;
const CLOEXEC: u32 = 1;
const CREATE: u32 = 6;
const RECONFIGURE: u32 = 7;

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

/// A mount of the file or folder at `place`.
pub fn copy(place: BorrowedFd<'_>, with_submounts: bool) -> Result<OwnedFd, Errno> {
    let flags =
        CLONE | libc::O_CLOEXEC | libc::AT_EMPTY_PATH | if with_submounts { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the kernel reads a constant string.
    own(unsafe { libc::syscall(libc::SYS_open_tree, place.as_raw_fd(), c"".as_ptr(), flags) })
}

/// Whether a place is the root of a mount.
pub fn is_root(place: BorrowedFd<'_>) -> bool {
    let found = crate::statx::statx_fd(place, libc::AT_STATX_DONT_SYNC);
    found.is_ok_and(|found| found.stx_attributes & libc::STATX_ATTR_MOUNT_ROOT as u64 != 0)
}

/// Mounts the file or folder `from` over a path.
pub fn bind(from: std::os::fd::BorrowedFd<'_>, over: &Path) -> Result<(), Errno> {
    /// `MOVE_MOUNT_F_EMPTY_PATH`.
    const FROM_DESCRIPTOR: u32 = 4;
    let copy = copy(from, false)?;
    // SAFETY: the kernel reads two strings that outlive the call.
    let moved = over.with_nix_path(|over| unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            copy.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            over.as_ptr(),
            FROM_DESCRIPTOR,
        )
    });
    Errno::result(moved?).map(drop)
}

/// Like [`without_submounts`], but its programs give no rights, its devices do not open, and no later mount reaches it.
pub fn without_privileges(path: &Path) -> Result<OwnedFd, Errno> {
    let mount = without_submounts(path)?;
    restrict(mount.as_fd(), libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV, false)?;
    Ok(mount)
}

/// Adds attributes (`MOUNT_ATTR_*`) to a mount, and keeps later mounts from reaching it.
pub fn restrict(mount: BorrowedFd<'_>, attributes: u64, with_submounts: bool) -> Result<(), Errno> {
    let cleared = if attributes & libc::MOUNT_ATTR__ATIME != 0 { libc::MOUNT_ATTR__ATIME } else { 0 };
    // `struct mount_attr`: what to set, what to clear, the propagation, a user namespace.
    let wanted: [u64; 4] = [attributes, cleared, libc::MS_PRIVATE, 0];
    let flags = libc::AT_EMPTY_PATH | if with_submounts { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the kernel reads a constant string, and `wanted`, which has the length that it is told.
    Errno::result(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            flags,
            wanted.as_ptr(),
            size_of_val(&wanted),
        )
    })
    .map(drop)
}

/// Puts such a mount on a folder.
pub fn attach(mount: BorrowedFd<'_>, on: BorrowedFd<'_>) -> Result<(), Errno> {
    let (empty, flags) = (c"".as_ptr(), libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH);
    // SAFETY: the kernel reads constant strings.
    let moved = unsafe {
        libc::syscall(libc::SYS_move_mount, mount.as_raw_fd(), empty, on.as_raw_fd(), empty, flags)
    };
    Errno::result(moved).map(drop)
}

fn command(context: &OwnedFd, command: u32) -> Result<(), Errno> {
    // SAFETY: these commands take no key and no value.
    Errno::result(unsafe {
        libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), command, 0usize, 0usize, 0)
    })
    .map(drop)
}

/// A new file system, which has no mount yet.
fn create(kind: &CStr) -> Result<OwnedFd, Errno> {
    // SAFETY: the kernel reads a string that outlives the call.
    let context = own(unsafe { libc::syscall(libc::SYS_fsopen, kind.as_ptr(), CLOEXEC) })?;
    command(&context, CREATE).map(|()| context)
}

/// The root of a new file system of this kind.
pub fn new(kind: &CStr) -> Result<OwnedFd, Errno> {
    mount(&create(kind)?)
}

/// The root of a new tmpfs, in which everybody may make files.
pub fn scratch_folder() -> Result<OwnedFd, Errno> {
    new(c"tmpfs")
}

fn mount(context: &OwnedFd) -> Result<OwnedFd, Errno> {
    // SAFETY: plain numbers.
    own(unsafe { libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), CLOEXEC, 0) })
}

/// Has the kernel forget the names that nobody uses in the file system which is mounted at `point`. It does so for any change of
/// options, even an empty one (`reconfigure_super`, fs/super.c).
pub fn forget_names(point: &Path) -> Result<(), Errno> {
    // SAFETY: the kernel reads a string that outlives the call.
    let context = own(point.with_nix_path(|point| unsafe {
        libc::syscall(libc::SYS_fspick, libc::AT_FDCWD, point.as_ptr(), CLOEXEC)
    })?)?;
    command(&context, RECONFIGURE)
}

/// Empty file systems that hold device numbers, until this is dropped.
pub struct TakenNumbers(#[expect(dead_code, reason = "they only have to exist")] Vec<OwnedFd>);

impl TakenNumbers {
    /// Takes all free numbers `0:N` below this one. The next file system without a disk gets it, if it is free.
    pub fn below(first: u64) -> Result<TakenNumbers, Errno> {
        let mut all = (0..first).map(|_| create(c"tmpfs")).collect::<Result<Vec<_>, _>>()?;
        // Only a mount tells its number, and its end is slow. So the search begins at the top.
        while let Some(context) = all.pop() {
            let root = mount(&context)?;
            if nix::sys::stat::minor(nix::sys::stat::fstat(&root)?.st_dev) < first {
                all.push(root);
                break;
            }
        }
        Ok(TakenNumbers(all))
    }
}
