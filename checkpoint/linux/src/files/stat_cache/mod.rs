//! A stat cache in shared memory that says which of the attributes that the kernel keeps of a FUSE mount's files are right.
//!
//! statx(2) with `AT_STATX_DONT_SYNC` tells these attributes without a request to the mount's server
//! (`fuse_update_get_attr`, fs/fuse/dir.c). The server shows a digest of each set of attributes that is right at present.
//! A process that has the stat cache and its [`code`] makes that call first. If it finds the digest, it has its answer, and
//! puts in the file's true device and inode number.
//!
//! ```text
//! +0     turn: 0 while the stat cache is not to be used; a new number each time when it is to be used again
//! +8     the mount's device, as in `struct statx`
//! +16    for each value of the bits 48 to 63 of an inode number: the true device, as in `struct statx` and `struct stat`
//! +4096  digests, in buckets of four; 0 is no digest
//! ```
//!
//! Memory full of zeros is thus a stat cache that is not to be used.

pub mod code;
mod sealed_memory;

use self::sealed_memory::SealedMemory;
use crate::statx::Statx;

use std::ffi::CStr;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicU64, Ordering};

/// Name of the stat cache's memory (memfd_create(2)).
pub const NAME: &CStr = c"mos-stat-board";
/// Length of a stat cache, bytes.
pub const LEN: usize = DIGESTS + (BUCKET << BUCKET_BITS) * 8;

const TURN: usize = 0;
const MOUNT: usize = 8;
const DEVICES: usize = 16;
const MOST_DEVICES: u64 = 128;
const DIGESTS: usize = 4096;
const BUCKET: usize = 4;
const BUCKET_BITS: u32 = 16;
/// Bits of a true inode number.
const INODE_BITS: u32 = 48;
/// An odd number with mixed bits, by which a digest is multiplied after each word.
const MIX: u64 = 0x9e37_79b9_7f4a_7c15;

/// The attributes of a file, as far as they can change. The time of the last access does not count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The inode number that the mount shows.
    pub inode: u64,
    /// Type and rights.
    pub mode: u16,
    /// Number of links.
    pub links: u32,
    /// User and group.
    pub owner: (u32, u32),
    /// Size, bytes.
    pub size: u64,
    /// Room on the disk, in blocks of 512 bytes.
    pub blocks: u64,
    /// Last change of the inode: seconds and nanoseconds.
    pub changed: (u64, u32),
    /// Last change of the contents.
    pub modified: (u64, u32),
}

impl From<&Statx> for Attributes {
    fn from(st: &Statx) -> Attributes {
        Attributes {
            inode: st.stx_ino,
            mode: st.stx_mode,
            links: st.stx_nlink,
            owner: (st.stx_uid, st.stx_gid),
            size: st.stx_size,
            blocks: st.stx_blocks,
            changed: (st.stx_ctime.tv_sec as u64, st.stx_ctime.tv_nsec),
            modified: (st.stx_mtime.tv_sec as u64, st.stx_mtime.tv_nsec),
        }
    }
}

/// The attributes of a file that stands for no device, ready to be shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatEntry {
    digest: u64,
    /// The true device, and its place in the stat cache.
    device: (u32, u32),
    index: u8,
}

impl StatEntry {
    /// The entry of a file whose true numbers are these. `None`: the stat cache cannot tell them.
    pub fn new(file: &Attributes, device: (u32, u32), inode: u64) -> Option<StatEntry> {
        let index = file.inode >> INODE_BITS;
        if index >= MOST_DEVICES || file.inode ^ index << INODE_BITS != inode {
            return None;
        }
        // The words of `struct statx` that the code reads, in its order.
        let words = [
            pair(file.links, file.owner.0),
            pair(file.owner.1, file.mode.into()),
            file.inode,
            file.size,
            file.blocks,
            file.changed.0,
            file.changed.1.into(),
            file.modified.0,
            file.modified.1.into(),
            0,
        ];
        let digest = words.iter().fold(0, |sum: u64, word| (sum ^ word).wrapping_mul(MIX).rotate_left(32));
        Some(StatEntry { digest: digest.wrapping_mul(MIX) | 1, device, index: index as u8 })
    }
}

fn pair(low: u32, high: u32) -> u64 {
    u64::from(low) | u64::from(high) << 32
}

/// The server's side of a stat cache. Others can map it for reading only.
#[derive(Debug)]
pub struct StatCache {
    memory: SealedMemory,
    last_turn: AtomicU64,
}

impl StatCache {
    /// Makes an empty stat cache, which is not to be used yet, for the mount with this device number.
    pub fn new(mount: u64) -> io::Result<StatCache> {
        let memory = SealedMemory::new(NAME, LEN)?;
        // A call may begin with one stat cache and end with another, on another node: their turns must differ.
        let first_turn = RandomState::new().hash_one(mount) >> 1;
        let stat_cache = StatCache { memory, last_turn: AtomicU64::new(first_turn) };
        stat_cache.memory.words()[MOUNT / 8]
            .store(pair(libc::major(mount), libc::minor(mount)), Ordering::Release);
        Ok(stat_cache)
    }

    fn bucket(&self, stat_entry: &StatEntry) -> &[AtomicU64] {
        let number = (stat_entry.digest >> (64 - BUCKET_BITS)) as usize;
        &self.memory.words()[DIGESTS / 8 + number * BUCKET..][..BUCKET]
    }

    /// Says whether the stat cache is to be used. A call that has begun before it was closed does not use it.
    pub fn set_open(&self, is_open: bool) {
        let turn = &self.memory.words()[TURN / 8];
        if is_open != (turn.load(Ordering::SeqCst) != 0) {
            let next = if is_open { self.last_turn.fetch_add(1, Ordering::SeqCst) + 1 } else { 0 };
            turn.store(next, Ordering::SeqCst);
        }
    }

    /// Shows that attributes are right, if there is room.
    pub fn show(&self, stat_entry: &StatEntry) {
        let (bucket, (major, minor)) = (self.bucket(stat_entry), stat_entry.device);
        let place_of = |digest| bucket.iter().find(|place| place.load(Ordering::Relaxed) == digest);
        let Some(place) = place_of(stat_entry.digest).or_else(|| place_of(0)) else { return };
        let device = &self.memory.words()[DEVICES / 8 + 2 * usize::from(stat_entry.index)..];
        device[0].store(pair(major, minor), Ordering::Relaxed);
        device[1].store(libc::makedev(major, minor), Ordering::Relaxed);
        place.store(stat_entry.digest, Ordering::Release);
    }

    /// Removes an entry.
    pub fn hide(&self, stat_entry: &StatEntry) {
        for place in
            self.bucket(stat_entry).iter().filter(|place| place.load(Ordering::Relaxed) == stat_entry.digest)
        {
            place.store(0, Ordering::SeqCst);
        }
    }
}

impl AsFd for StatCache {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.memory.as_fd()
    }
}

impl Drop for StatCache {
    fn drop(&mut self) {
        self.set_open(false);
    }
}

#[cfg(test)]
mod tests;
