//! Files that this host has as well.
//!
//! Nodes of a cluster mostly have the same programs and libraries. If this host has a file of the same name and size, it answers a
//! READ from that, once home has confirmed by a hash of just these bytes that its own file has the same. Home is not asked at all if
//! both whole files have one hash ([`crate::digests`]), as long as neither changes.
//!
//! Of a file that this host lacks, it keeps what home has sent (`disk_cache.rs`). That serves as a local copy next time.

use super::disk_cache::DiskCache;
use crate::digests::FileState;
use crate::proto::Described;
use crate::proto::fuse::MAX_WRITE;
use nix::sys::statfs::{self, FsType};
use nix::unistd::{Whence, lseek};
use std::fs::{File, OpenOptions};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

/// Number of READs in a row that home answered with other bytes, after which the host's own file is not read again.
const MISSES: u32 = 2;
/// File systems whose files are not used: those across a network, which may hang when nothing else does, and those that
/// make up their contents (linux/magic.h, and fs/smb/client/cifsfs.h).
const REMOTE: [i64; 8] =
    [0x6969, 0x517b, 0xfe53_4d42, 0xff53_4d42, 0x0102_1997, 0x00c3_6400, 0x6b41_4653, 0x6573_5546];

/// A file here that may be the same as one at home.
pub struct LocalCopy {
    file: File,
    size: u64,
    /// The state in which the file has the hash of home's.
    same: Option<FileState>,
    /// The file is one of the disk cache, and gets what it lacks.
    is_cached: bool,
    misses: AtomicU32,
}

impl LocalCopy {
    /// Opens the host's own file of this name, or else its copy in the cache.
    pub fn open(home: &Described, cache: Option<&DiskCache>) -> Option<LocalCopy> {
        let (path, size) = (Path::new(&home.path), home.size);
        let Some(file) = open_alike(path, size) else {
            let file = cache.filter(|_| home.is_public)?.open(path, size)?;
            return Some(LocalCopy { file, size, same: None, is_cached: true, misses: 0.into() });
        };
        let has_digest =
            |state: &FileState| state.digest(file.as_fd()).is_some_and(|own| Some(own.into()) == home.digest);
        let same = FileState::of(file.as_fd()).filter(has_digest);
        Some(LocalCopy { file, size, same, is_cached: false, misses: 0.into() })
    }

    /// The bytes that a READ would get from the copy, if they are worth a question.
    pub fn read(&self, offset: u64, size: u32) -> Option<Vec<u8>> {
        let end = self.size.min(offset.checked_add(size.min(MAX_WRITE).into())?);
        let has_no_hole =
            || lseek(&self.file, offset as i64, Whence::SeekHole).is_ok_and(|hole| hole as u64 >= end);
        (self.misses.load(Ordering::Relaxed) < MISSES && (!self.is_cached || has_no_hole())).then_some(())?;
        let mut bytes = vec![0; end.checked_sub(offset)? as usize];
        self.file.read_exact_at(&mut bytes, offset).ok().map(|()| bytes)
    }

    /// Whether all that has been read is what home's file had when it was opened.
    pub fn is_same(&self) -> bool {
        self.same.is_some() && FileState::of(self.file.as_fd()) == self.same
    }

    pub fn has_matched(&self) {
        self.misses.store(0, Ordering::Relaxed);
    }

    /// Notes that home has sent bytes. A copy that grew with its file would take room in the cache that nobody has counted.
    pub fn has_missed(&self, offset: u64, bytes: &[u8]) {
        if !self.is_cached {
            self.misses.fetch_add(1, Ordering::Relaxed);
        } else if offset + bytes.len() as u64 <= self.size
            && let Err(error) = self.file.write_all_at(bytes, offset)
        {
            tracing::debug!(%error, "bytes of home's are not kept here");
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
    (path.is_absolute() && is_alike(&std::fs::symlink_metadata(path).ok()?)).then_some(())?;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path).ok()?;
    let is_here = |found: FsType| !REMOTE.contains(&found.0);
    let alike = is_alike(&file.metadata().ok()?) && is_here(statfs::fstatfs(&file).ok()?.filesystem_type());
    alike.then_some(file)
}
