//! Files that this host has as well.
//!
//! Nodes of a cluster mostly have the same programs and libraries. Home names each file that is opened for reading. If
//! this host has a file of that name, it answers a READ from it, once home has confirmed by a hash of just these bytes
//! that its own file has the same. So a guest never sees anything but what home has at that moment, and bytes that both
//! nodes have do not go over the link.
//!
//! Home is not asked at all if both whole files have one hash ([`crate::digests`]). That lasts as long as the kernel could
//! keep its pages of the file, and the local copy does not change.
//!
//! Of a file that this host lacks, it keeps what home has sent (`disk_cache.rs`). That serves as a local copy next time.

use std::fs::{File, OpenOptions};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use foldhash::HashMap;
use nix::sys::statfs::{self, FsType};
use nix::unistd::{Whence, lseek};

use super::chores::Chores;
use super::disk_cache::DiskCache;
use crate::abi::{Answer, MAX_WRITE, OUT_HEADER, Reader, changed_at};
use crate::digests::Version;

/// Most local copies that are open: each has a descriptor.
const MOST: usize = 512;
/// Number of READs in a row that home answered with other bytes, after which a local copy is not read again.
const MISSES: u32 = 2;
/// Most bytes that wait to be written into the cache. A slower disk keeps less, and delays no guest.
const MOST_UNWRITTEN: usize = 8 << 20;
/// File systems whose files are not used: those across a network, which may hang when nothing else does, and those that
/// make up their contents (linux/magic.h, and fs/smb/client/cifsfs.h).
const REMOTE: [i64; 8] =
    [0x6969, 0x517b, 0xfe53_4d42, 0xff53_4d42, 0x0102_1997, 0x00c3_6400, 0x6b41_4653, 0x6573_5546];

/// Local copies, by the handles under which home has opened its own files.
pub struct Twins {
    files: Mutex<HashMap<u64, Arc<Twin>>>,
    /// Work on the host's disk.
    pub disk: Chores,
    pub cache: OnceLock<DiskCache>,
    /// Bytes that wait to be written into the cache.
    unwritten: Arc<AtomicUsize>,
}

/// A file that home has opened.
struct Named {
    path: PathBuf,
    size: u64,
    /// The hash of home's whole file; zeros: unknown.
    digest: [u8; 32],
    twin: Arc<Twin>,
}

/// A file here that may be the same as one at home.
#[derive(Default)]
struct Twin {
    /// The state in which the file here has the hash of home's.
    same: OnceLock<Version>,
    /// The node of home's file, as long as that is unchanged; otherwise 0.
    leased: AtomicU64,
    /// The time of that file's last change when it was opened.
    changed_at: OnceLock<(u64, u32)>,
    /// The open file. Unset: it is not open yet, or cannot be opened.
    file: OnceLock<File>,
    /// The file is one of the cache, and gets what it lacks.
    is_cached: AtomicBool,
    misses: AtomicU32,
}

/// Bytes that a READ would get from this host.
pub struct Own {
    /// Room for the reply's header, and then the bytes.
    pub reply: Vec<u8>,
    /// Home's file is known to have the same bytes.
    pub is_sure: bool,
    twin: Arc<Twin>,
}

impl Twins {
    /// A table without files.
    pub fn new() -> Twins {
        Twins {
            files: Mutex::default(),
            disk: Chores::default(),
            cache: OnceLock::new(),
            unwritten: Arc::default(),
        }
    }

    fn files(&self) -> MutexGuard<'_, HashMap<u64, Arc<Twin>>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a file that home opens: `body` is that of a [`crate::abi::NOTIFY_NAME`].
    pub fn named(&self, body: &[u8]) -> Answer<()> {
        let mut r = Reader(body);
        let (handle, size) = (r.u64()?, r.u64()?);
        let digest = r.bytes(32)?.try_into().expect("32 bytes");
        let may_keep = r.u32()? != 0;
        let cache = self.cache.get().filter(|_| may_keep).cloned();
        let path = PathBuf::from(std::ffi::OsString::from_vec(r.0.to_vec()));
        let twin = Arc::<Twin>::default();
        let mut files = self.files();
        if files.len() < MOST && path.is_absolute() {
            files.insert(handle, Arc::clone(&twin));
            drop(files);
            self.disk.soon(Box::new(move || Named { path, size, digest, twin }.open(cache)));
        }
        Ok(())
    }

    /// Keeps bytes that home has sent, if their file has a copy in the cache.
    pub fn keep(&self, handle: u64, offset: u64, bytes: &[u8]) {
        // A copy that is not open yet will be by the time of this task.
        let may_be_cached = |twin: &&Arc<Twin>| match twin.file.get() {
            Some(_) => twin.is_cached.load(Ordering::Relaxed),
            None => twin.misses.load(Ordering::Relaxed) < MISSES,
        };
        let Some(twin) = self.files().get(&handle).filter(may_be_cached).cloned() else { return };
        if self.cache.get().is_none() || self.unwritten.load(Ordering::Relaxed) > MOST_UNWRITTEN {
            return;
        }
        self.unwritten.fetch_add(bytes.len(), Ordering::Relaxed);
        let (bytes, unwritten) = (bytes.to_vec(), Arc::clone(&self.unwritten));
        self.disk.soon(Box::new(move || {
            let copy = twin.file.get().filter(|_| twin.is_cached.load(Ordering::Relaxed));
            // A copy that grew with its file would take room that nobody has counted.
            let fits =
                |copy: &&File| copy.metadata().is_ok_and(|found| offset + bytes.len() as u64 <= found.size());
            if let Some(Err(error)) = copy.filter(fits).map(|copy| copy.write_all_at(&bytes, offset)) {
                tracing::debug!(%error, "bytes of home's are not kept here");
            }
            unwritten.fetch_sub(bytes.len(), Ordering::Relaxed);
        }));
    }

    /// Notes that home will tell when the file changes that it has just opened, with these attributes (`struct fuse_attr`).
    pub fn lease(&self, handle: u64, node: u64, attributes: &[u8]) {
        if let Some(twin) = self.files().get(&handle) {
            changed_at(attributes).inspect(|at| _ = twin.changed_at.set(*at));
            twin.leased.store(node, Ordering::Release);
        }
    }

    /// Notes that a file may have changed at home, unless the time of its last change shows that it has not.
    pub fn doubt(&self, node: u64, changed_at: Option<(u64, u32)>) {
        for twin in self.files().values().filter(|twin| twin.leased.load(Ordering::Acquire) == node) {
            if changed_at.is_none_or(|now| twin.changed_at.get() != Some(&now)) {
                twin.leased.store(0, Ordering::Release);
            }
        }
    }

    /// Notes that these files (u64 each; 0: all) may have changed at home.
    pub fn changed(&self, nodes: &[u8]) {
        let (nodes, _) = nodes.as_chunks::<8>();
        for twin in self.files().values() {
            if nodes.contains(&[0; 8]) || nodes.contains(&twin.leased.load(Ordering::Acquire).to_le_bytes()) {
                twin.leased.store(0, Ordering::Release);
            }
        }
    }

    /// Whether a file has a local copy whose place others may need.
    pub fn is_in_the_way(&self, handle: u64) -> bool {
        let files = self.files();
        files.len() > MOST / 2 && files.contains_key(&handle)
    }

    /// Forgets a file that home has closed.
    pub fn forget(&self, handle: u64) {
        drop(self.files().remove(&handle));
    }

    /// The bytes that the READ with this body (`struct fuse_read_in`) would get, if there is a local copy.
    pub fn read(&self, body: &[u8]) -> Option<Own> {
        let mut r = Reader(body);
        let (handle, offset, size) = (r.u64().ok()?, r.u64().ok()?, r.u32().ok()?);
        let twin = self.files().get(&handle).cloned()?;
        if twin.misses.load(Ordering::Relaxed) >= MISSES {
            return None;
        }
        let file = twin.file.get()?;
        if twin.is_cached.load(Ordering::Relaxed) && !has_bytes(file, offset, size) {
            return None;
        }
        let mut reply = vec![0; OUT_HEADER + size.min(MAX_WRITE) as usize];
        let mut end = OUT_HEADER;
        while end < reply.len() {
            match file.read_at(&mut reply[end..], offset + (end - OUT_HEADER) as u64) {
                Ok(0) => break,
                Ok(n) => end += n,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(_) => return None,
            }
        }
        reply.truncate(end);
        let is_unchanged =
            twin.same.get().is_some_and(|same| Version::of(file.as_fd()).as_ref() == Some(same));
        Some(Own { reply, is_sure: is_unchanged && twin.leased.load(Ordering::Acquire) != 0, twin })
    }
}

impl Named {
    /// Opens the host's own file of this name, or else its copy in the cache.
    fn open(self, cache: Option<DiskCache>) {
        let Named { path, size, digest, twin } = self;
        // A single reference means that home has closed its file meanwhile.
        if Arc::strong_count(&twin) == 1 {
            return;
        }
        if let Some(file) = open_alike(&path, size) {
            let is_same = |version: &Version| version.digest(file.as_fd()).is_some_and(|own| own == digest);
            let _ = Version::of(file.as_fd()).filter(is_same).map(|version| twin.same.set(version));
            let _ = twin.file.set(file);
        } else if let Some(file) = cache.and_then(|cache| cache.open(&path, size)) {
            twin.is_cached.store(true, Ordering::Relaxed);
            let _ = twin.file.set(file);
        } else {
            twin.misses.store(MISSES, Ordering::Relaxed);
        }
    }
}

/// Whether a file has no hole in a range.
fn has_bytes(file: &File, offset: u64, size: u32) -> bool {
    let Ok(found) = file.metadata() else { return false };
    let hole = lseek(file, offset as i64, Whence::SeekHole);
    hole.is_ok_and(|hole| hole as u64 >= found.size().min(offset.saturating_add(size.into())))
}

impl Own {
    /// BLAKE3 hash of the bytes.
    pub fn hash(&self) -> [u8; 32] {
        blake3::hash(&self.reply[OUT_HEADER..]).into()
    }

    /// Notes whether home had the same bytes.
    pub fn note(&self, same: bool) {
        match same || self.twin.is_cached.load(Ordering::Relaxed) {
            true => self.twin.misses.store(0, Ordering::Relaxed),
            false => _ = self.twin.misses.fetch_add(1, Ordering::Relaxed),
        }
    }
}

/// Opens the file of this name and size, if anybody may read it: home gets to know a hash of its contents.
pub fn open_alike(path: &Path, size: u64) -> Option<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY;
    let is_alike = |found: &std::fs::Metadata| {
        found.is_file() && found.size() == size && found.mode() & libc::S_IROTH != 0
    };
    // This look comes before the open, since opening alone has an effect on some files.
    is_alike(&std::fs::symlink_metadata(path).ok()?).then_some(())?;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path).ok()?;
    let is_here = |found: FsType| !REMOTE.contains(&found.0);
    let alike = is_alike(&file.metadata().ok()?) && is_here(statfs::fstatfs(&file).ok()?.filesystem_type());
    alike.then_some(file)
}
