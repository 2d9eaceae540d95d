//! The identity of a file, without a question to its file server.

use crate::as_user::UserIds;
use crate::statx::{Statx, statx, statx_fd};
use nix::fcntl::AT_FDCWD;
use std::ffi::CString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Identity and type of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// Device on which the file lies.
    pub dev: u64,
    /// Inode number on that device.
    pub ino: u64,
    /// Type and permissions.
    pub mode: u32,
    /// Device that a device file stands for.
    pub rdev: u64,
}

impl Identity {
    /// Whether the file has this type (`S_IFREG` and others).
    pub fn is(&self, kind: u32) -> bool {
        self.mode & libc::S_IFMT == kind
    }
}

/// Attributes of a file, read as the only user whom the file system lets in.
fn as_user(link: &Path) -> Option<Statx> {
    let file = std::fs::File::options().read(true).custom_flags(libc::O_PATH).open(link).ok()?;
    let asked = || statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC);
    UserIds::of_mount(file.as_fd())?.act(asked).ok()?.ok()
}

/// Identity of the target of a link in `/proc` (`/proc/PID/fd/N`). No file server is asked for it. A server may take
/// its time, and the kernel drops its cache of the file's contents if the answer has another time stamp.
pub fn of(link: &Path) -> io::Result<Identity> {
    let path = CString::new(link.as_os_str().as_bytes())?;
    let found = match statx(AT_FDCWD, &path, libc::AT_STATX_DONT_SYNC, libc::STATX_BASIC_STATS) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => as_user(link).ok_or(error)?,
        found => found?,
    };
    Ok(Identity {
        dev: libc::makedev(found.stx_dev_major, found.stx_dev_minor),
        ino: found.stx_ino,
        mode: found.stx_mode.into(),
        rdev: libc::makedev(found.stx_rdev_major, found.stx_rdev_minor),
    })
}

/// Identity of the file that a process maps in this range. The numbers in `maps` are none: they give all subvolumes of a btrfs
/// and all layers of an overlay one device, and each of these has its own inode numbers. Needs `CAP_CHECKPOINT_RESTORE`.
pub fn of_mapped(pid: i32, (start, end): (u64, u64)) -> io::Result<Identity> {
    of(format!("/proc/{pid}/map_files/{start:x}-{end:x}").as_ref())
}
