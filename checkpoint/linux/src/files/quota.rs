//! Limits of a file system that statfs(2) does not show.

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, fstatfs};
use nix::sys::statvfs::fstatvfs;
use std::fs;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::PathBuf;

/// `QCMD(Q_XGETQSTATV, 0)`, to which the kind of quota is added: of users, groups or projects (linux/dqblk_xfs.h).
const GET_STATE: u32 = 0x5808 << 8;
/// `FS_QUOTA_UDQ_ENFD`, `FS_QUOTA_GDQ_ENFD` and `FS_QUOTA_PDQ_ENFD`.
const ENFORCED: u16 = 0x2a;

/// Whether a write beside this file (`O_PATH` will do) may meet a quota. ZFS does not tell of its users' quotas.
pub fn is_enforced(file: BorrowedFd<'_>) -> bool {
    match fstatfs(file) {
        Ok(disk) if disk.filesystem_type() == BTRFS_SUPER_MAGIC => limits_subvolume(file).unwrap_or(true),
        _ => (0..3).any(|kind| state(file, kind) & ENFORCED != 0),
    }
}

/// The flags of `struct fs_quota_statv`; 0 without quotas. ext4 can have them without an option of its mount.
fn state(file: BorrowedFd<'_>, kind: u32) -> u16 {
    // The structure has 160 bytes, and begins with its version.
    let mut answer = [0u16; 80];
    answer[0] = 1;
    // SAFETY: the kernel reads and writes at most that structure.
    unsafe {
        libc::syscall(libc::SYS_quotactl_fd, file.as_raw_fd(), GET_STATE | kind, 0, answer.as_mut_ptr())
    };
    answer[1]
}

/// Whether a subvolume has a limit, or any group of subvolumes has. `None`: sysfs does not tell.
fn limits_subvolume(file: BorrowedFd<'_>) -> Option<bool> {
    let (disk, subvolume) = in_sysfs(fstatvfs(file).ok()?.filesystem_id())?;
    let own = format!("0_{subvolume}");
    // The folder is there while quotas are on. Its groups are named `LEVEL_NUMBER`.
    let mut groups = fs::read_dir(disk.join("qgroups")).into_iter().flatten().flatten();
    Some(groups.any(|group| {
        group.file_name().to_str().is_some_and(|name| name == own || !name.starts_with("0_"))
            && fs::read(group.path().join("limit_flags")).is_ok_and(|flags| flags != b"0\n")
    }))
}

/// The folder of a btrfs in sysfs, and the number of the subvolume. `f_fsid` is that number and both halves of the UUID,
/// joined by exclusive or (`btrfs_statfs`, fs/btrfs/super.c).
fn in_sysfs(fsid: u64) -> Option<(PathBuf, u32)> {
    fs::read_dir("/sys/fs/btrfs").ok()?.flatten().find_map(|disk| {
        let uuid = u128::from_str_radix(&disk.file_name().to_str()?.replace('-', ""), 16).ok()?;
        let subvolume = fsid.rotate_left(32) ^ (uuid >> 64) as u64 ^ uuid as u64;
        Some((disk.path(), subvolume.try_into().ok()?))
    })
}
