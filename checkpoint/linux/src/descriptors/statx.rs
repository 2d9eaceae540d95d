//! statx(2).

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, fstatfs};
use std::ffi::CStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};

pub use libc::statx as Statx;

/// Mask for all basic fields, the time of birth and the mount.
pub const MASK: u32 = libc::STATX_BASIC_STATS | libc::STATX_BTIME | libc::STATX_MNT_ID;

static SPARES_OVERLAYS: AtomicBool = AtomicBool::new(false);

/// Asks no overlay for a time of birth from now on. The kernel would ask a FUSE server below it by `FUSE_STATX`, which some never
/// answer: squashfuse 0.6.1 with libfuse 3.18.
pub fn spare_overlays() {
    SPARES_OVERLAYS.store(true, Ordering::Relaxed);
}

fn is_on_overlay(dir: BorrowedFd<'_>, path: &CStr, flags: i32) -> bool {
    let link = if flags & libc::AT_SYMLINK_NOFOLLOW == 0 { OFlag::empty() } else { OFlag::O_NOFOLLOW };
    let found = match path.is_empty() {
        true => fstatfs(dir),
        false => openat(dir, path, OFlag::O_PATH | OFlag::O_CLOEXEC | link, Mode::empty()).and_then(fstatfs),
    };
    found.is_ok_and(|found| found.filesystem_type() == OVERLAYFS_SUPER_MAGIC)
}

/// Attributes of `path` below `dir`. An empty path, with `AT_EMPTY_PATH` in `flags`, means `dir` itself.
pub fn statx(dir: BorrowedFd<'_>, path: &CStr, flags: i32, mask: u32) -> io::Result<Statx> {
    let may_ask = mask & libc::STATX_BTIME != 0 && flags & libc::AT_STATX_DONT_SYNC == 0;
    let spares = may_ask && SPARES_OVERLAYS.load(Ordering::Relaxed) && is_on_overlay(dir, path, flags);
    let mask = if spares { mask & !libc::STATX_BTIME } else { mask };
    let mut out = MaybeUninit::<Statx>::zeroed();
    // SAFETY: `path` ends in a NUL, `out` is writable and of the size the kernel fills; both
    // outlive the call.
    let done = unsafe { libc::statx(dir.as_raw_fd(), path.as_ptr(), flags, mask, out.as_mut_ptr()) };
    if done != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: plain integers, zeroed before and filled by the kernel.
    Ok(unsafe { out.assume_init() })
}

/// Attributes of an open file (`O_PATH` will do).
pub fn statx_fd(fd: BorrowedFd<'_>, flags: i32) -> io::Result<Statx> {
    statx(fd, c"", flags | libc::AT_EMPTY_PATH, MASK)
}
