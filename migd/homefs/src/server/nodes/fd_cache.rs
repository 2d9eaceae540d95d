//! Cache of the `O_PATH` descriptors of nodes, of which only a limited number stays open.
//!
//! The host's kernel remembers nodes as long as it has memory for them, and these can be far more than the descriptors
//! that a process may have. So descriptors that were unused for longest are closed. Their files are found again by
//! their file handles. A handle includes the inode's generation, so another file in a removed one's place is not
//! mistaken for it. On file systems without handles, the descriptors stay open.
//!
//! If a file was closed in this way, a descriptor holds its mount, as the file's own descriptor would.
//!
//! A client of NFS does not remove a file of which any descriptor is open. It renames it to `.nfs…` (`nfs_sillyrename`), so the folder
//! cannot be removed. Such descriptors are *brief*: they are closed before each answer. So are those on a disk that is nearly full, where
//! the room of a removed file must be free at once.

use crate::proto::fuse::{Answer, errno_of};
use parking_lot::Mutex;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use foldhash::{HashMap, HashSet};
use linux::file_handle::{self, FileHandle};
use linux::rights::with_capabilities;
use linux::statx::statx_fd;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

/// Most descriptors that are kept open, however many the process may have.
const MOST: usize = 16384;

/// State that all descriptors of a view share.
#[derive(Debug, Default)]
pub struct FdCache {
    /// A descriptor in each mount, for opening by handle; absent where that does not work.
    mounts: Mutex<HashMap<u64, Option<Arc<OwnedFd>>>>,
    /// The nodes whose descriptors are open.
    open: Mutex<HashSet<u64>>,
    /// The nodes with brief descriptors that nobody has tried to close yet.
    brief: Mutex<Vec<u64>>,
    closing: Mutex<()>,
    clock: AtomicU64,
    limit: AtomicUsize,
    /// An eighth of the descriptors that the process may have, and the number of open files beside those of the nodes.
    eighth: usize,
    handles: AtomicUsize,
    /// Number of open descriptors at which closing some is worth the next try.
    next_try: AtomicUsize,
}

impl FdCache {
    /// A cache for a process that may have `descriptors`.
    pub fn new(descriptors: u64) -> Arc<FdCache> {
        let limit = usize::try_from(descriptors / 2).unwrap_or(MOST).min(MOST);
        Arc::new(FdCache { limit: limit.into(), eighth: (descriptors / 8) as usize, ..FdCache::default() })
    }

    /// Sets how many descriptors are kept open.
    pub fn set_limit(&self, limit: usize) {
        self.limit.store(limit, Ordering::Relaxed);
        self.next_try.store(0, Ordering::Relaxed);
    }

    /// The number of descriptors that are kept open. They give way to open files, which spare a guest more.
    fn limit(&self) -> usize {
        let left = (6 * self.eighth).saturating_sub(self.handles.load(Ordering::Relaxed));
        left.max(self.eighth).min(self.limit.load(Ordering::Relaxed))
    }

    /// Whether a further file may be open without a guest, beside so many. Over an eighth of the descriptors stays free for the files
    /// that guests do open.
    pub fn lets_stay(&self, handles: usize) -> bool {
        self.handles.store(handles, Ordering::Relaxed);
        handles < 2 * self.eighth
            || handles < 5 * self.eighth && handles + self.open() < 6 * self.eighth + self.eighth / 2
    }

    /// The number of descriptors that the process may have.
    pub fn allowed(&self) -> usize {
        8 * self.eighth
    }

    /// Whether some descriptors should be closed.
    pub fn is_full(&self) -> bool {
        self.open() > self.limit().max(self.next_try.load(Ordering::Relaxed))
    }

    pub fn open(&self) -> usize {
        self.open.lock().len()
    }

    /// The nodes whose descriptors are open.
    pub fn nodes(&self) -> Vec<u64> {
        self.open.lock().iter().copied().collect()
    }

    /// Has `close` called for each node with a brief descriptor. No other caller returns meanwhile.
    pub fn close_brief(&self, close: impl Fn(u64)) {
        let _closing = self.closing.lock();
        let nodes = std::mem::take(&mut *self.brief.lock());
        nodes.into_iter().for_each(close);
    }

    /// The number of further descriptors for nodes, if they run out as few can be closed.
    pub fn last_few(&self) -> Option<usize> {
        let (nodes, handles) = (self.open(), self.handles.load(Ordering::Relaxed));
        (nodes > 5 * self.eighth || nodes + handles > 7 * self.eighth).then_some(self.eighth)
    }

    /// Closes those descriptors of `all` that are unused for longest, as far as their files can be found again: an
    /// eighth of the limit, and all beyond the limit.
    pub fn close_some<'a>(&self, all: impl Iterator<Item = &'a CachedFd>) {
        let mut all: Vec<&CachedFd> = all.filter(|k| k.file.lock().is_some()).collect();
        let limit = self.limit();
        let many = (limit / 8 + self.open().saturating_sub(limit)).min(all.len());
        if many == 0 {
            return;
        }
        all.select_nth_unstable_by_key(many - 1, |k| k.used.load(Ordering::Relaxed));
        let closed = all[..many].iter().filter(|k| k.close()).count();
        // If nothing can be closed, the next try is put off, instead of coming with every lookup.
        let pause = if closed == 0 { self.open() + limit / 8 } else { 0 };
        self.next_try.store(pause, Ordering::Relaxed);
    }

    /// The descriptor for `mount`, made from the directory `file` in it if there is none yet.
    fn anchor(&self, mount: u64, file: &OwnedFd, handle: &FileHandle) -> Option<Arc<OwnedFd>> {
        let mut mounts = self.mounts.lock();
        if let Some(known) = mounts.get(&mount) {
            return known.clone();
        }
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        // This fails for all files but directories; a directory will come along.
        let anchor = with_capabilities(|| nix::fcntl::openat(file, ".", flags, Mode::empty())).ok()?;
        let works = with_capabilities(|| file_handle::open(anchor.as_fd(), handle, libc::O_PATH)).is_ok();
        let anchor = works.then(|| Arc::new(anchor));
        mounts.insert(mount, anchor.clone());
        anchor
    }
}

/// The descriptor of one node, open or not.
#[derive(Debug)]
pub struct CachedFd {
    fd_cache: Arc<FdCache>,
    node: u64,
    mount: u64,
    file: Mutex<Option<Arc<OwnedFd>>>,
    handle: OnceLock<Option<FileHandle>>,
    used: AtomicU64,
    is_brief: bool,
}

impl CachedFd {
    /// Keeps `file`, which was reached by `mount`.
    pub fn new(fd_cache: &Arc<FdCache>, node: u64, mount: u64, file: OwnedFd) -> CachedFd {
        fd_cache.open.lock().insert(node);
        CachedFd {
            node,
            fd_cache: Arc::clone(fd_cache),
            mount,
            file: Mutex::new(Some(Arc::new(file))),
            handle: OnceLock::new(),
            is_brief: false,
            used: AtomicU64::new(fd_cache.clock.fetch_add(1, Ordering::Relaxed)),
        }
    }

    pub fn is_brief(&self) -> bool {
        self.is_brief
    }

    /// Makes a new descriptor a brief one.
    pub fn make_brief(&mut self) {
        self.is_brief = true;
        self.note_open();
    }

    fn note_open(&self) {
        self.fd_cache.open.lock().insert(self.node);
        if self.is_brief {
            self.fd_cache.brief.lock().push(self.node);
        }
    }

    /// Lets files be found again in the mount of this folder. The caller's ids count, as a server may not let root in.
    pub fn anchor_mount(&self) {
        if let Some(open) = self.if_open()
            && let Some(handle) = self.handle.get_or_init(|| file_handle::of(open.as_fd()).ok())
        {
            self.fd_cache.anchor(self.mount, &open, handle);
        }
    }

    /// The descriptor, opened again if need be; `ESTALE` if the file has been removed.
    pub fn fd(&self) -> Answer<Arc<OwnedFd>> {
        self.used.store(self.fd_cache.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
        let mut file = self.file.lock();
        if let Some(open) = &*file {
            return Ok(Arc::clone(open));
        }
        let handle = self.handle.get().and_then(Option::as_ref).ok_or(Errno::ESTALE)?;
        let anchor = self.fd_cache.mounts.lock().get(&self.mount).cloned().flatten().ok_or(Errno::ESTALE)?;
        let flags = libc::O_PATH | libc::O_NOFOLLOW;
        let opened =
            with_capabilities(|| file_handle::open(anchor.as_fd(), handle, flags)).map_err(errno_of)?;
        let opened = Arc::new(opened);
        self.note_open();
        *file = Some(Arc::clone(&opened));
        Ok(opened)
    }

    /// Whether `other`, which has the same inode number on the same mount, is the same file. If it is, and this
    /// descriptor is closed, `other` takes its place. If it is another file, it comes back. `reuses`: the number may be given out again.
    pub fn is(&self, other: OwnedFd, reuses: bool) -> Result<(), OwnedFd> {
        let mut file = self.file.lock();
        if let Some(open) = &*file {
            // An open descriptor keeps the number from being used again, but not by a server, or after a rollback of ZFS.
            return if reuses && is_successor(&other, open) { Err(other) } else { Ok(()) };
        }
        match self.handle.get() {
            Some(Some(handle)) if file_handle::of(other.as_fd()).is_ok_and(|h| h == *handle) => {
                self.note_open();
                *file = Some(Arc::new(other));
                Ok(())
            }
            _ => Err(other),
        }
    }

    /// The descriptor, unless it is closed. This does not count as a use.
    pub fn if_open(&self) -> Option<Arc<OwnedFd>> {
        self.file.lock().clone()
    }

    /// Closes the descriptor of a file that need not be found again.
    pub fn give_up(&self) {
        let mut file = self.file.lock();
        self.fd_cache.open.lock().remove(&self.node);
        let taken = file.take();
        // The removal of a large file takes its time.
        drop(file);
        drop(taken);
    }

    /// Closes the descriptor if nobody uses it and it can be found again.
    pub fn close(&self) -> bool {
        let mut file = self.file.lock();
        let Some(open) = file.as_ref() else { return false };
        if Arc::strong_count(open) > 1 {
            // A brief one is tried again before its user's answer.
            self.note_open();
            return false;
        }
        let handle = self.handle.get_or_init(|| file_handle::of(open.as_fd()).ok());
        let Some(handle) = handle else { return false };
        if self.fd_cache.anchor(self.mount, open, handle).is_none() {
            return false;
        }
        *file = None;
        self.fd_cache.open.lock().remove(&self.node);
        true
    }
}

/// Whether a file has got the inode number of one that is gone. SMB and 9p have no handles that would tell.
fn is_successor(new: &OwnedFd, old: &OwnedFd) -> bool {
    let lives = || statx_fd(old.as_fd(), libc::AT_STATX_FORCE_SYNC).is_ok_and(|found| found.stx_nlink > 0);
    let marks = |file: &OwnedFd| {
        let found = statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC).ok();
        found.map(|found| (found.stx_nlink, found.stx_ctime.tv_nsec))
    };
    marks(new) != marks(old) && !lives()
}

impl Drop for CachedFd {
    fn drop(&mut self) {
        if self.file.lock().is_some() {
            self.fd_cache.open.lock().remove(&self.node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files that stay open of a walk through 8,000, with as many descriptors.
    fn staying(nodes_can_be_closed: bool) -> usize {
        let (fd_cache, mut handles) = (FdCache::new(8000), 0);
        for node in 0..8000 {
            fd_cache.open.lock().insert(node);
            handles += usize::from(fd_cache.lets_stay(handles));
            if nodes_can_be_closed && fd_cache.is_full() {
                let (mut open, limit) = (fd_cache.open.lock(), fd_cache.limit() as u64);
                for old in (node + 1 - open.len() as u64)..=node - limit {
                    open.remove(&old);
                }
                drop(open);
                assert!(handles + fd_cache.open() <= 6001);
            }
        }
        handles
    }

    #[test]
    fn a_brief_descriptor_is_closed_as_soon_as_nobody_uses_it() {
        let fd_cache = FdCache::new(8000);
        let keep = |node, path: &str| {
            CachedFd::new(&fd_cache, node, 0, std::fs::File::open(path).expect("opens").into())
        };
        keep(1, ".").anchor_mount();
        if !keep(2, "Cargo.toml").close() {
            return skips::skip_this("needs open_by_handle_at(2)");
        }
        let mut file = keep(3, "Cargo.toml");
        file.make_brief();
        let left = || {
            fd_cache.close_brief(|_| _ = file.close());
            fd_cache.open()
        };
        for _ in 0..2 {
            let used = file.fd().expect("found again");
            assert_eq!(left(), 1);
            drop(used);
            assert_eq!(left(), 0);
        }
    }

    #[test]
    fn open_files_take_the_room_of_nodes_that_can_be_found_again() {
        assert_eq!((staying(true), staying(false)), (5000, 3250));
    }
}
