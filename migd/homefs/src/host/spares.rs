//! Files that home has made without a name, for guests that [make one file after the other](super::makers) and look at each.
//!
//! cp(1), Python and C's stdio call fstat(2) on a new file before they write it. Only home can give the inode number. So home makes
//! some files ahead (`home/spares.rs`), and a guest's new file is one of these.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::owned::mode_and_owner;
use crate::abi::{ATTR, Answer, LINKS_AT, Reader, add_to_times};
use crate::home_stat::HomeStat;

/// How long a spare may be used. Home keeps it for longer.
const LASTS: Duration = Duration::from_secs(1);
/// The most by which the times of home's files are behind its clock.
const TICK: Duration = Duration::from_millis(10);

/// A file without a name.
pub struct Spare {
    /// `struct fuse_attr`.
    pub attributes: [u8; ATTR],
    /// The numbers of [`HomeStat`].
    pub numbers: [u8; HomeStat::LEN],
    told: Instant,
}

/// The spares by the kind of their folders and their rights, the oldest first.
#[derive(Default)]
pub struct Spares(HashMap<(u64, u32), VecDeque<Spare>>);

impl Spares {
    /// Takes a [`crate::abi::NOTIFY_SPARES`].
    pub fn supply(&mut self, body: &[u8]) -> Answer<()> {
        let (mut r, told) = (Reader(body), Instant::now());
        let kind = r.u64()?;
        while let Some((attributes, rest)) = r.0.split_first_chunk::<ATTR>()
            && let Some((numbers, rest)) = rest.split_first_chunk()
        {
            let rights = mode_and_owner(attributes)[0] & 0o7777;
            let spare = Spare { attributes: *attributes, numbers: *numbers, told };
            self.0.entry((kind, rights)).or_default().push_back(spare);
            r = Reader(rest);
        }
        Ok(())
    }

    /// Whether there is a spare with these rights for a folder of this kind.
    pub fn has(&mut self, kind: u64, rights: u32) -> bool {
        self.0.retain(|_, spares| {
            spares.drain(..spares.partition_point(|spare| spare.told.elapsed() >= LASTS));
            !spares.is_empty()
        });
        self.0.contains_key(&(kind, rights))
    }

    /// Takes such a spare. Its attributes are those of a file that has just got its name, and its times are no later than the true ones.
    pub fn take(&mut self, kind: u64, rights: u32) -> Option<Spare> {
        self.has(kind, rights).then_some(())?;
        let mut spare = self.0.get_mut(&(kind, rights))?.pop_front()?;
        spare.attributes[LINKS_AT..][..4].copy_from_slice(&1u32.to_le_bytes());
        add_to_times(&mut spare.attributes, spare.told.elapsed().saturating_sub(TICK));
        Some(spare)
    }
}
