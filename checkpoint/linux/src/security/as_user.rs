//! Acts completely as another user, in a thread of its own.
//!
//! Some file systems let in one user and nobody else, not even root. FUSE without `allow_other` (sshfs, encrypted
//! homes) compares the real, effective and saved ids of the caller with those of the user who has mounted it
//! (`fuse_allow_current_process`, fs/fuse/dir.c). The effective id, by which a server mostly acts for others, is not
//! enough there.

use crate::proc::mountinfo::{self, Mount};
use nix::errno::Errno;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::capabilities::{set_effective_capabilities, set_thread_groups};
use crate::statx::statx;
use crate::threads::aside;

/// A user, with the primary group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserIds {
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
}

impl UserIds {
    /// Runs `work` as this user, with the supplementary groups of the calling thread, and without any capability.
    pub fn act<T: Send>(self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        aside("as-user", move || self.become_user().map(|()| work()))?
    }

    /// Like [`UserIds::act`], with these supplementary groups.
    pub fn act_in<T: Send>(self, groups: &[u32], work: impl FnOnce() -> T + Send) -> io::Result<T> {
        aside("as-user", move || {
            set_thread_groups(groups).and_then(|()| self.become_user()).map(|()| work())
        })?
    }

    /// Becomes this user for good, in this thread alone. glibc's functions would change all threads (nptl(7)).
    fn become_user(self) -> io::Result<()> {
        let UserIds { uid, gid } = self;
        // The thread's maker may act for somebody else.
        set_effective_capabilities(u64::MAX)?;
        // For `Rights::act`, which gives some of them back. It has to do without them where this flag is locked.
        let _ = nix::sys::prctl::set_keepcaps(true);
        // SAFETY: plain numbers.
        unsafe {
            Errno::result(libc::syscall(libc::SYS_setresgid, gid, gid, gid))?;
            Errno::result(libc::syscall(libc::SYS_setresuid, uid, uid, uid))?;
        }
        set_effective_capabilities(if uid == 0 { u64::MAX } else { 0 }).map(drop)
    }

    /// The only user who may use the file system of `file` (`O_PATH` will do). `None` if there is no such rule, or if
    /// the mount is not visible from here.
    pub fn of_mount(file: BorrowedFd<'_>) -> Option<UserIds> {
        // The kernel reports the device to everybody if no other field is asked for (`fuse_update_get_attr`).
        let flags = libc::AT_EMPTY_PATH | libc::AT_STATX_DONT_SYNC;
        let found = statx(file, c"", flags, 0).ok()?;
        let device = libc::makedev(found.stx_dev_major, found.stx_dev_minor);
        only_user(mountinfo::own().ok()?.iter().find(|mount| mount.device == device)?)
    }
}

/// Opens the target of a link in `/proc`. If its file system lets in only one user, opens it as this user.
pub fn open(link: &Path, options: &OpenOptions) -> io::Result<File> {
    open_or_as(link, options, UserIds::of_mount)
}

/// Like [`open`], for a file that a process has mapped with these rights. If its server refuses root, opens it as its owner.
pub fn open_mapped(link: &Path, options: &OpenOptions) -> io::Result<File> {
    open_or_as(link, options, |place| {
        let owner = || crate::statx::statx_fd(place, libc::AT_STATX_DONT_SYNC).ok();
        UserIds::of_mount(place)
            .or_else(|| owner().map(|found| UserIds { uid: found.stx_uid, gid: found.stx_gid }))
    })
}

fn open_or_as(
    link: &Path,
    options: &OpenOptions,
    who: fn(BorrowedFd<'_>) -> Option<UserIds>,
) -> io::Result<File> {
    match options.open(link) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let place = File::options().read(true).custom_flags(libc::O_PATH).open(link)?;
            let person = who(place.as_fd()).ok_or(error)?;
            person.act(|| options.open(format!("/proc/self/fd/{}", place.as_raw_fd())))?
        }
        opened => opened,
    }
}

/// The only user of a FUSE mount, by the mount's options.
fn only_user(mount: &Mount) -> Option<UserIds> {
    let number = |name| mount.value(name)?.parse().ok();
    let person = UserIds { uid: number("user_id")?, gid: number("group_id")? };
    (!mount.has("allow_other")).then_some(person)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_says_whom_it_lets_in() {
        let only_user = |line: &str| only_user(&mountinfo::parse(line.as_bytes())[0]);
        let line = |options: &str| format!("36 35 0:52 / /home/a rw,nosuid - fuse.sshfs a@b: rw,{options}");
        assert_eq!(only_user(&line("user_id=1000,group_id=100")), Some(UserIds { uid: 1000, gid: 100 }));
        assert_eq!(only_user(&line("user_id=1000,group_id=100,allow_other")), None);
        assert_eq!(only_user("22 1 8:1 / / rw - ext4 /dev/sda1 rw"), None);
    }

    #[test]
    fn only_the_thread_becomes_another() {
        if !nix::unistd::geteuid().is_root() {
            return skips::skip_this("needs root");
        }
        let ids = || (nix::unistd::getuid().as_raw(), nix::unistd::getegid().as_raw());
        assert_eq!(UserIds { uid: 65534, gid: 4000 }.act(ids).expect("a thread"), (65534, 4000));
        assert_eq!(ids().0, 0);
    }
}
