//! Has all file systems that can be written make events, and finds the paths of their folders.

use super::events::{Inode, MASK};
use linux::proc::mountinfo;
use nix::fcntl::AT_FDCWD;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags};
use parking_lot::Mutex;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// The file systems of the kernel's own, in which no job keeps files.
const MADE_UP: &str = "autofs binfmt_misc bpf cgroup cgroup2 configfs debugfs devpts devtmpfs efivarfs fusectl \
                       mqueue nfsd nsfs proc pstore rpc_pipefs securityfs selinuxfs sysfs tracefs";

/// How long the first job waits for the marks. A server that does not answer holds up those behind it.
const MARKED_WITHIN: Duration = Duration::from_millis(500);

#[derive(Clone)]
struct Mount {
    point: PathBuf,
    /// The length of the path of the mounted folder within its file system.
    depth: usize,
    /// Nothing is asked of FUSE, which any user's program may serve.
    is_fuse: bool,
    /// `None`: the file system is not watched.
    fsid: Option<u64>,
}

pub struct Mounts {
    group: Option<Fanotify>,
    /// A folder that is mounted on its own comes first: jobs know it by that name.
    all: Mutex<Vec<Mount>>,
}

/// `None`: no job writes files there.
fn writable(mount: mountinfo::Mount) -> Option<Mount> {
    let is_plain = mount.options[0] == "rw" && MADE_UP.split(' ').all(|other| other != mount.kind);
    let (depth, is_fuse) = (mount.root.as_os_str().len(), mount.kind.starts_with("fuse"));
    is_plain.then_some(Mount { point: mount.point, depth, is_fuse, fsid: None })
}

impl Mounts {
    /// Begins to watch, with a thread that marks later mounts.
    pub fn watch() -> io::Result<Arc<Mounts>> {
        let flags = InitFlags::from_bits_retain(libc::FAN_REPORT_DFID_NAME_TARGET);
        let group =
            Fanotify::init(flags | InitFlags::FAN_NONBLOCK | InitFlags::FAN_CLOEXEC, EventFFlags::O_RDONLY);
        let group = group
            .inspect_err(|errno| tracing::warn!(%errno, "nothing tells which files jobs change at home"));
        let mounts = Arc::new(Mounts { group: group.ok(), all: Mutex::default() });
        let (table, shared, (done, is_done)) =
            (File::open("/proc/self/mountinfo")?, Arc::clone(&mounts), mpsc::channel());
        linux::next_pid::thread("mounts", move || {
            loop {
                shared.mark_all();
                let _ = done.send(());
                let _ = poll(&mut [PollFd::new(table.as_fd(), PollFlags::POLLPRI)], PollTimeout::NONE);
            }
        })?;
        let _ = is_done.recv_timeout(MARKED_WITHIN);
        Ok(mounts)
    }

    pub fn group(&self) -> Option<BorrowedFd<'_>> {
        self.group.as_ref().map(AsFd::as_fd)
    }

    fn mark_all(&self) {
        let mut mounts: Vec<Mount> =
            mountinfo::own().unwrap_or_default().into_iter().filter_map(writable).collect();
        mounts.sort_by_key(|mount| std::cmp::Reverse(mount.depth));
        let mut all = self.all.lock();
        for mount in &mut mounts {
            mount.fsid = all.iter().find(|known| known.point == mount.point).and_then(|known| known.fsid);
        }
        all.clone_from(&mounts);
        drop(all);
        for (at, mount) in mounts.iter().enumerate().filter(|(_, mount)| !mount.is_fuse) {
            let fsid = self.mark(mount);
            self.all.lock()[at].fsid = fsid;
        }
    }

    /// Overlays and subvolumes of btrfs cannot name their files by handles (fanotify_mark(2)).
    fn mark(&self, Mount { point, .. }: &Mount) -> Option<u64> {
        let (flags, mask) =
            (MarkFlags::FAN_MARK_ADD | MarkFlags::FAN_MARK_FILESYSTEM, MaskFlags::from_bits_retain(MASK));
        self.group.as_ref()?.mark(flags, mask, AT_FDCWD, Some(point)).ok()?;
        Some(nix::sys::statvfs::statvfs(point).ok()?.filesystem_id())
    }

    /// The mount points of the file systems that make no events.
    pub fn unwatched(&self) -> Vec<OsString> {
        self.all
            .lock()
            .iter()
            .filter(|mount| mount.fsid.is_none())
            .map(|mount| mount.point.clone().into())
            .collect()
    }

    /// The present path of a folder. This needs `CAP_DAC_READ_SEARCH`. No mount is kept open, as it could not be unmounted.
    pub fn path_of(&self, (fsid, handle): &Inode) -> Option<PathBuf> {
        let is_its = |mount: &&Mount| mount.fsid == Some(*fsid);
        let points: Vec<PathBuf> =
            self.all.lock().iter().filter(is_its).map(|mount| mount.point.clone()).collect();
        points.iter().find_map(|point| {
            let mount = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(point).ok()?;
            let folder = File::from(linux::file_handle::open(mount.as_fd(), handle, libc::O_PATH).ok()?);
            let path = fs::read_link(format!("/proc/self/fd/{}", folder.as_raw_fd())).ok()?;
            // The folder may be outside of this mount, covered, or removed.
            let id = |found: fs::Metadata| (found.dev(), found.ino());
            (id(fs::metadata(&path).ok()?) == id(folder.metadata().ok()?)).then_some(path)
        })
    }
}
