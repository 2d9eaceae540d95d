//! Files and folders that stay open at home after their close, or that home has prefetched. The same user's next open takes one.
//!
//! Each ends with the lease on its attributes or contents. Only files that were read, and never locked, are kept.

use crate::proto::Opened;
use crate::proto::fuse::{InHeader, OpenIn};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time for which a file is kept. Until then, home's file system cannot be unmounted.
pub const KEPT_FOR: Duration = Duration::from_secs(30);
const MOST_FILES: usize = 16_384;
/// Most bytes of prefetched contents.
const MOST_BYTES: usize = 64 << 20;

/// The opens that a handle may serve: the user and the group, and those flags that make a difference at home.
pub type Opener = ((u32, u32), u32);

/// The opener of a request with these flags.
pub fn opener_of(header: &InHeader, flags: u32) -> Opener {
    (header.user(), flags & ((libc::O_APPEND | libc::O_NOATIME | libc::O_SYNC) as u32 | OpenIn::EXECUTES))
}

/// The files by their nodes and handles.
#[derive(Default)]
pub struct Closed {
    files: BTreeMap<(u64, u64), (Opener, Opened, Instant)>,
    bytes: usize,
}

fn bytes_of(file: &Opened) -> usize {
    file.contents.as_ref().map_or(0, Vec::len)
}

impl Closed {
    /// `false`: there is no room. So a tree that is too large keeps its first files for the next walk.
    pub fn keep(&mut self, node: u64, opener: Opener, mut file: Opened) -> bool {
        if self.files.len() >= MOST_FILES {
            return false;
        }
        file.contents.take_if(|contents| self.bytes + contents.len() > MOST_BYTES);
        self.bytes += bytes_of(&file);
        self.files.insert((node, file.handle), (opener, file, Instant::now()));
        true
    }

    pub fn take(&mut self, node: u64, opener: Opener) -> Option<Opened> {
        let (&key, _) = self.files.range((node, 0)..=(node, u64::MAX)).find(|(_, (of, ..))| *of == opener)?;
        self.remove(key)
    }

    /// Takes the handles of a node.
    pub fn take_all_of(&mut self, node: u64) -> Vec<u64> {
        let keys = self.files.range((node, 0)..=(node, u64::MAX)).map(|(key, _)| *key).collect();
        self.take_handles(keys)
    }

    /// Takes the handles that have been kept for so long.
    pub fn take_old(&mut self, age: Duration) -> Vec<u64> {
        let now = Instant::now();
        let keys =
            self.files.iter().filter(|(_, (.., since))| now - *since >= age).map(|(key, _)| *key).collect();
        self.take_handles(keys)
    }

    fn take_handles(&mut self, keys: Vec<(u64, u64)>) -> Vec<u64> {
        keys.into_iter().filter_map(|key| self.remove(key)).map(|file| file.handle).collect()
    }

    fn remove(&mut self, key: (u64, u64)) -> Option<Opened> {
        let (_, file, _) = self.files.remove(&key)?;
        self.bytes -= bytes_of(&file);
        Some(file)
    }
}
