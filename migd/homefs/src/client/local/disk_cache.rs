//! Bytes of home's files that stay on this host's disk, for all later guests of the same user and home.
//!
//! A copy is never trusted: home confirms a hash of the bytes of each read (`copies.rs`). So a copy may have holes,
//! old bytes or those of a torn write, and shepherds share it without messages. They agree only on the room that is used.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::fcntl::{Flock, FlockArg};
use nix::sys::statvfs::statvfs;

/// The file that counts the bytes of all copies, and whose lock guards that count.
const LEDGER: &str = "used";
/// One copy may take a quarter of the room. So one large input does not push out everything else.
const LARGEST_PART: u64 = 4;
/// The part of the disk that stays free for the node's own work: a tenth.
const FREE_PART: u64 = 10;

/// The copies of one user's files.
#[derive(Debug, Clone)]
pub struct DiskCache {
    /// The folder of all copies of this node.
    pub folder: PathBuf,
    /// Most bytes of all copies together.
    pub limit: u64,
    /// The name of the home node, and the user there.
    pub owner: (String, u32),
}

impl DiskCache {
    /// Opens the copy of a file, or makes one without contents. `None`: there is no room for it.
    pub(super) fn open(&self, path: &Path, size: u64) -> Option<File> {
        let mut name = blake3::Hasher::new();
        name.update(format!("{:?} {size} ", self.owner).as_bytes()).update(path.as_os_str().as_bytes());
        let place = self.folder.join(name.finalize().to_hex().as_str());
        if size > self.limit / LARGEST_PART {
            return None;
        }
        let copy = open(&place, false).or_else(|_| self.make(&place, size));
        let copy =
            copy.inspect_err(|error| tracing::debug!(%error, "a file of home's is not kept here")).ok()?;
        // The time tells which copies were used least recently.
        let _ = copy.set_modified(SystemTime::now());
        Some(copy)
    }

    fn make(&self, place: &Path, size: u64) -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        let ledger = Flock::lock(open(&self.folder.join(LEDGER), true)?, FlockArg::LockExclusive);
        let ledger = ledger.map_err(|(_, errno)| errno)?;
        let mut count = [0; 8];
        let counted = ledger.read_exact_at(&mut count, 0).map(|()| u64::from_le_bytes(count));
        let disk = statvfs(&self.folder)?;
        let spare = disk.blocks_available().saturating_sub(disk.blocks() / FREE_PART) * disk.fragment_size();
        let used = match counted {
            Ok(used) if used.saturating_add(size) <= self.limit && size <= spare => used,
            // A full disk gets back half of what the copies take, each time a new one is wanted.
            Ok(used) if size > spare => self.shrink_to(used.min(self.limit) / 2)?,
            _ => self.shrink_to(self.limit - self.limit / LARGEST_PART)?,
        };
        let fits = size <= spare;
        ledger.write_all_at(&(used + if fits { size } else { 0 }).to_le_bytes(), 0)?;
        if !fits {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let copy = open(place, true)?;
        copy.set_len(size).map(|()| copy)
    }

    /// Removes the copies that were used least recently. Returns the bytes of those that are left.
    fn shrink_to(&self, most: u64) -> io::Result<u64> {
        let entries = fs::read_dir(&self.folder)?.flatten().filter(|entry| entry.file_name() != LEDGER);
        let describe = |entry: fs::DirEntry| {
            let found = entry.metadata().ok()?;
            Some((found.modified().ok()?, found.len(), entry.path()))
        };
        let mut copies: Vec<(SystemTime, u64, PathBuf)> = entries.filter_map(describe).collect();
        copies.sort_unstable();
        let mut used = copies.iter().map(|(_, size, _)| size).sum();
        for (_, size, path) in copies {
            if used > most && fs::remove_file(path).is_ok() {
                used -= size;
            }
        }
        Ok(used)
    }
}

fn open(path: &Path, create: bool) -> io::Result<File> {
    File::options().read(true).write(true).create(create).truncate(false).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// A disk that is nine tenths full gets no copies.
    fn roomy_folder() -> tempfile::TempDir {
        tempfile::tempdir_in("/dev/shm").expect("a folder")
    }

    fn cache(folder: &Path, user: u32) -> DiskCache {
        DiskCache { folder: folder.join("files"), limit: 1000, owner: ("node1".into(), user) }
    }

    /// The first byte of the copy of a file, which is 0 in a new copy. Leaves 1 there.
    fn first_byte(cache: &DiskCache, name: &str) -> u8 {
        // File times may be as coarse as a tick of the kernel.
        std::thread::sleep(Duration::from_millis(20));
        let (copy, mut byte) = (cache.open(Path::new(name), 250).expect("has room"), [9]);
        copy.read_exact_at(&mut byte, 0).expect("read");
        copy.write_all_at(&[1], 0).expect("written");
        byte[0]
    }

    #[test]
    fn the_copies_that_were_used_last_stay_within_the_limit() {
        let folder = roomy_folder();
        let cache = cache(folder.path(), 7);
        let uses = ["/a", "/b", "/c", "/d", "/a", "/e", "/a", "/d", "/b"];
        assert_eq!(uses.map(|name| first_byte(&cache, name)), [0, 0, 0, 0, 1, 0, 1, 1, 0]);
        assert_eq!(cache.shrink_to(u64::MAX).expect("counted"), cache.limit);
        assert!(cache.open(Path::new("/large"), 251).is_none());
    }

    #[test]
    fn users_have_no_copies_in_common() {
        let folder = roomy_folder();
        assert_eq!([7, 8, 7].map(|user| first_byte(&cache(folder.path(), user), "/a")), [0, 0, 1]);
    }
}
