//! Files without a name that are made before a guest asks for them, so that its host knows their inode numbers (`host/spares.rs`).
//!
//! A spare is made by `O_TMPFILE` in one folder, and may get its name in another. So both have to be *plain*: a new file inherits
//! nothing from them but its group.

use std::collections::VecDeque;
use std::ffi::{CStr, CString};
use std::hash::BuildHasher;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::quality::FixedState;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, fstat, futimens};
use nix::sys::time::TimeSpec;

use super::devices::{Shown, put_attr};
use super::nodes::{Node, NodeFd};
use super::{Call, Shared, number};
use crate::abi::{Answer, NOTIFY_SPARES, Reply};

/// Spares for a guest that has had to wait. Each one that is used is replaced, so a quick guest soon has enough.
pub(super) const AT_ONCE: usize = 32;
/// Most spares of a host.
const MOST: usize = 512;
/// How long a spare is kept. A host uses it only in its first second, and its word may be slow.
const KEPT: Duration = Duration::from_secs(5);
/// Flags of a folder that mean nothing to its files: `FS_INDEX_FL`, `FS_TOPDIR_FL`, `FS_EXTENT_FL` and `FS_INLINE_DATA_FL`.
const HARMLESS: u32 = 0x1000 | 0x2_0000 | 0x8_0000 | 0x1000_0000;

struct Spare {
    file: OwnedFd,
    /// The inode number, the kind of the folder, and the rights. A later spare may get the number of one that was freed.
    key: (u64, u64, u32),
    made: Instant,
}

/// The spares of a host, the oldest first.
#[derive(Default)]
pub struct Spares(Mutex<VecDeque<Spare>>);

impl Spares {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Spare>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A number that is the same for all plain folders in which the caller's new files are alike. The folder's flags are not looked at.
pub(super) fn kind_in(call: &Call<'_>, folder: &Node) -> Option<u64> {
    let place = folder.fd().ok()?;
    // ZFS waits for its disks when such a file gets a name.
    let found = call.shared.devices.find(place.as_fd()).ok().filter(|found| !found.device.is_zfs)?;
    // Default access control lists and the labels of security modules are extended attributes.
    let path = CString::new(format!("/proc/self/fd/{}", place.as_fd().as_raw_fd())).ok()?;
    linux::xattr::list(&path, &mut []).ok().filter(|length| *length == 0)?;
    let group = (found.st.stx_gid, u32::from(found.st.stx_mode) & libc::S_ISGID);
    let user = (call.header.uid, call.header.gid);
    Some(FixedState::default().hash_one((found.mount(), found.dev(), group, user)) | 1)
}

/// Whether new files inherit no flag of chattr(1) from a folder.
pub(super) fn has_plain_flags(shared: &Shared, folder: &Node) -> bool {
    let file = folder.fd().and_then(|place| shared.reopen(place, OFlag::O_RDONLY | OFlag::O_DIRECTORY));
    file.is_ok_and(|file| rustix::fs::ioctl_getflags(file).is_ok_and(|flags| flags.bits() & !HARMLESS == 0))
}

/// Makes spares with the caller's umask in a folder of this kind, and tells the host of them.
pub(super) fn make(call: &Call<'_>, (folder, kind): (&Node, u64), mode: Mode, count: usize) {
    let mut notice = Reply::empty();
    notice.u64(kind);
    let room = MOST.saturating_sub(call.connection.spares.lock().len());
    let make_one = |_| {
        // With the access mode 3, a file can be neither read nor written. So no watcher of the folder hears of a written file.
        let flags = OFlag::O_TMPFILE | OFlag::O_ACCMODE | OFlag::O_CLOEXEC;
        let file = openat(folder.fd()?, ".", flags, mode)?;
        let found = call.shared.devices.find(file.as_fd())?;
        put_attr(&mut notice, &found, Shown::Plain);
        found.home_stat().put(&mut notice);
        let key = (found.st.stx_ino, kind, u32::from(found.st.stx_mode) & 0o7777);
        call.connection.spares.lock().push_back(Spare { file, key, made: Instant::now() });
        Answer::Ok(())
    };
    // Without spares, the guest waits for each file.
    let _ = (0..count.min(room)).take_while(|_| call.shared.has_descriptors()).try_for_each(make_one);
    call.connection.send_by(|wire| wire.send_soon(notice.finish_notification(NOTIFY_SPARES)));
}

/// Takes the spare with this inode number, if it has these rights and suits a folder of this kind.
pub(super) fn take(call: &Call<'_>, inode: u64, kind: u64, rights: u32) -> Option<OwnedFd> {
    let mut all = call.connection.spares.lock();
    let at = all.iter().position(|spare| spare.key == (inode, kind, rights))?;
    all.remove(at).map(|spare| spare.file)
}

/// Gives a spare its name, and opens it.
pub(super) fn name(
    shared: &Shared,
    spare: &OwnedFd,
    folder: &NodeFd,
    name: &CStr,
    flags: OFlag,
) -> Answer<OwnedFd> {
    let (all, follow) = (shared.descriptors.as_fd(), AtFlags::AT_SYMLINK_FOLLOW);
    nix::unistd::linkat(all, number(spare).as_str(), folder, name, follow)?;
    // ext4 would write an emptied file to its disk at the close.
    let flags = flags.difference(OFlag::O_TRUNC);
    // Only an open by the name gives that name to `/proc` and to watchers. Somebody may have taken it away already.
    let identity = |file: &OwnedFd| fstat(file).map(|found| (found.st_dev, found.st_ino));
    let is_spare = |file: &OwnedFd| identity(file) == identity(spare);
    let file = match openat(folder, name, flags, Mode::empty()).ok().filter(is_spare) {
        Some(file) => file,
        None => shared.reopen(spare, flags.difference(OFlag::O_NOFOLLOW))?,
    };
    // make(1) must not take a file that stays empty for older than the one before it. Only a chown(2) by root can hinder this.
    let _ = futimens(&file, &TimeSpec::UTIME_OMIT, &TimeSpec::UTIME_NOW);
    Ok(file)
}

/// Frees the spares that no host will use.
pub(super) fn free_old(shared: &Shared) {
    let connections = shared.connections.read().unwrap_or_else(PoisonError::into_inner).clone();
    for connection in connections.values() {
        let mut all = connection.spares.lock();
        let count = all.partition_point(|spare| spare.made.elapsed() > KEPT);
        let old: Vec<Spare> = all.drain(..count).collect();
        // A close may wait for the disk.
        drop(all);
        drop(old);
    }
}
