//! Checks whether the path that `/proc` shows for a file still leads to that file.

use linux::as_user::UserIds;
use linux::private_fds;
use linux::proc::status::Status;
use linux::proc::{self};
use lru::LruCache;
use nix::sys::statfs::{FsType, NFS_SUPER_MAGIC, TMPFS_MAGIC, statfs};
use parking_lot::Mutex;
use std::fs;
use std::io;
use std::num::NonZeroUsize;
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Device of the file system that this program serves to the processes it examines; 0 if there is none.
static SERVED: AtomicU64 = AtomicU64::new(0);

/// Declares that this program serves the file system of this device. Whether a file there has a name is for the other
/// end to know.
pub fn serve(device: u64) {
    SERVED.store(device, Ordering::Relaxed);
}

/// Whether this program serves the file system of this device.
pub(super) fn is_served(device: u64) -> bool {
    device != 0 && device == SERVED.load(Ordering::Relaxed)
}

/// How long the result of a check is cached. If the file system answers from another node, the name may
/// lead to another file at any moment, and asking costs more than everything else that is read of a frozen process.
pub(super) const NAME_TTL: Duration = Duration::from_secs(1);
/// Most names that are remembered.
const MAX_NAMED: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("not zero");

/// The name of a file as a process sees it: PID (0: any guest), path, and the file's device and inode number.
type Name = (i32, Vec<u8>, u64, u64);

/// The times at which names were last found to lead to their files.
static NAMED: LazyLock<Mutex<LruCache<Name, Instant>>> =
    LazyLock::new(|| Mutex::new(LruCache::sparse(MAX_NAMED)));

/// Whether a name leads to its file ([`names_file`]), or did a moment ago ([`NAME_TTL`]).
pub(crate) fn named_lately(pid: i32, path: &[u8], dev: u64, ino: u64) -> bool {
    // All guests of a host have one root, and the programs of a script map the same libraries.
    let key = (if is_served(dev) { 0 } else { pid }, path.to_vec(), dev, ino);
    if NAMED.lock().get(&key).is_some_and(|at| at.elapsed() < NAME_TTL) {
        return true;
    }
    let names = names_file(pid, path, dev, ino);
    match names {
        true => NAMED.lock().put(key, Instant::now()),
        false => NAMED.lock().pop(&key),
    };
    names
}

/// File systems without a block device whose files have the same device number in `stat` and `maps`.
const ONE_DEVICE: [FsType; 2] = [TMPFS_MAGIC, NFS_SUPER_MAGIC];

/// Whether `path`, as `/proc` tells it, is the file with this inode number.
///
/// The device is compared only if the mount is not an overlay or a subvolume, where `stat` and `maps`
/// name different ones.
fn names_file(pid: i32, path: &[u8], dev: u64, ino: u64) -> bool {
    use std::os::unix::ffi::OsStrExt;
    let is_it = |root: &str| {
        let full = [root.as_bytes(), path].concat();
        let look = || fs::symlink_metadata(std::ffi::OsStr::from_bytes(&full));
        let found = match look() {
            // The process' user may have access where root has none (NFS, sshfs, encrypted homes).
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                owner(pid).and_then(|owner| owner.act(look).ok()?.ok())
            }
            found => found.ok(),
        };
        let Some(found) = found else { return false };
        // A file system that was mounted over the name may have the same inode numbers, as a snapshot has.
        let has_one_device =
            || statfs(full.as_slice()).is_ok_and(|it| ONE_DEVICE.contains(&it.filesystem_type()));
        let may_differ = || (libc::major(dev) == 0 || libc::major(found.dev()) == 0) && !has_one_device();
        found.ino() == ino && (found.dev() == dev || may_differ())
    };
    // The kernel shows paths as this program sees them (d_path in fs/d_path.c). A path of a process in another mount
    // namespace starts at that process' root. If the root is a part of what is mounted here (chroot(2)), the path
    // starts at this program's root.
    private_fds::ask(|| {
        is_it(&format!("/proc/{pid}/root"))
            || proc::link(pid, "root").is_ok_and(|root| root != b"/") && is_it("")
    })
}

/// The user as whom a process opens files.
fn owner(pid: i32) -> Option<UserIds> {
    let status = Status::read(pid).ok()?;
    Some(UserIds { uid: *status.numbers("Uid").get(3)?, gid: *status.numbers("Gid").get(3)? })
}
