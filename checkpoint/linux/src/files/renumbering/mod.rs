//! Lets a process go on seeing the device and inode numbers that its files had on another machine.
//!
//! No kernel interface gives a copy of a file its original's numbers, or its `st_ctime`. But programs compare them: SQLite stops
//! writing a database that "has moved", `xz` keeps its input, and `tar` says that a file has changed. So [`code`] makes the
//! process' calls of the stat(2) family, and looks each answer up in a [`Table`].

pub mod code;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

/// Length of a row of an encoded table: [`Stamp`] here, and as it is shown.
pub const ROW: usize = 64;
/// The inode number of the row that stands for all other files of a device.
const ANY: u64 = 0;

/// `st_dev` and `st_ino`.
type Id = (u64, u64);

/// The part of a file's attributes that a copy cannot be given. It is part of the stored format of a scratch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Stamp {
    /// `st_dev` and `st_ino`.
    pub id: Id,
    /// `st_ctim`: seconds and ns.
    pub changed: (i64, i64),
}

impl Stamp {
    /// The stamp of a file whose time of change is not known, or stays as it is.
    pub fn timeless(id: Id) -> Stamp {
        Stamp { id, changed: (0, 0) }
    }
}

impl From<&Metadata> for Stamp {
    fn from(found: &Metadata) -> Stamp {
        Stamp { id: (found.dev(), found.ino()), changed: (found.ctime(), found.ctime_nsec()) }
    }
}

/// One file on two machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renumbered {
    /// The kernel's answer here.
    pub here: Stamp,
    /// The kernel's answer on the machine from which the process comes.
    pub was: Stamp,
}

/// The numbers that a process is shown. No two files are shown with the same ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// By the numbers here: the time of change for which another is shown, and what is shown.
    rows: BTreeMap<Id, ((i64, i64), Stamp)>,
}

/// The pairs that make a one-to-one mapping a permutation: each value that is no key gets a key that is no value.
fn closing<T: Ord + Copy>(pairs: &BTreeMap<T, T>) -> Vec<(T, T)> {
    let values: BTreeSet<T> = pairs.values().copied().collect();
    let taken = values.iter().filter(|value| !pairs.contains_key(value));
    taken.copied().zip(pairs.keys().filter(|key| !values.contains(key)).copied()).collect()
}

/// A one-to-one mapping of the pairs. A pair is left out if an earlier one has its key or its value.
fn one_to_one<T: Ord + Copy>(pairs: impl Iterator<Item = (T, T)>) -> BTreeMap<T, T> {
    let (mut chosen, mut values) = (BTreeMap::new(), BTreeSet::new());
    for (key, value) in pairs {
        if !chosen.contains_key(&key) && values.insert(value) {
            chosen.insert(key, value);
        }
    }
    chosen
}

impl Table {
    /// The table that shows these files here as this one has shown them before. Their neighbours on a device are shown on theirs;
    /// where files disagree about that, the first one counts.
    pub fn after(&self, files: &[Renumbered]) -> Table {
        let seen = Vec::from_iter(files.iter().map(|file| (file.here, self.shows(file.was))));
        let mut devices = one_to_one(seen.iter().map(|(here, seen)| (here.id.0, seen.id.0)));
        devices.extend(closing(&devices));
        let back: BTreeMap<u64, u64> = devices.iter().map(|(&here, &shown)| (shown, here)).collect();
        let on = |map: &BTreeMap<u64, u64>, id: Id| (map.get(&id.0).copied().unwrap_or(id.0), id.1);

        let mut ids = one_to_one(seen.iter().map(|(here, seen)| (on(&devices, here.id), seen.id)));
        ids.extend(closing(&ids));
        let by_device = devices.iter().map(|(&here, &shown)| ((here, ANY), (shown, ANY)));
        let by_file =
            ids.iter().filter(|(id, shown)| id != shown).map(|(&id, &shown)| (on(&back, id), shown));
        let changed = by_device.filter(|(here, shown)| here != shown).chain(by_file);
        let mut rows: BTreeMap<_, _> =
            changed.map(|(here, shown)| (here, ((0, 0), Stamp::timeless(shown)))).collect();
        for (here, seen) in seen.into_iter().filter(|(here, seen)| here.changed != seen.changed) {
            rows.insert(
                here.id,
                (
                    here.changed,
                    Stamp {
                        id: ids.get(&on(&devices, here.id)).copied().unwrap_or(on(&devices, here.id)),
                        ..seen
                    },
                ),
            );
        }
        Table { rows }
    }

    /// The stamp that the process is shown for an answer of the kernel.
    pub fn shows(&self, here: Stamp) -> Stamp {
        match (self.rows.get(&here.id), self.rows.get(&(here.id.0, ANY))) {
            (Some(&(changed, shown)), _) if changed == here.changed => shown,
            (Some((_, shown)), _) => Stamp { id: shown.id, ..here },
            (None, Some((_, device))) => Stamp { id: (device.id.0, here.id.1), ..here },
            (None, None) => here,
        }
    }

    /// Whether the process is shown the kernel's answers.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The rows as [`code`] reads them, in the order of their numbers here.
    pub fn encode(&self) -> Vec<u8> {
        let words = |Stamp { id, changed }| [id.0, id.1, changed.0 as u64, changed.1 as u64];
        let rows = self.rows.iter().flat_map(|(&id, &(changed, shown))| [Stamp { id, changed }, shown]);
        rows.flat_map(words).flat_map(u64::to_le_bytes).collect()
    }

    /// Reads what [`Table::encode`] has written.
    pub fn decode(bytes: &[u8]) -> Table {
        let row = |row: &[u8; ROW]| {
            let word = |n: usize| u64::from_le_bytes(row.as_chunks::<8>().0[n]);
            let stamp =
                |n| Stamp { id: (word(n), word(n + 1)), changed: (word(n + 2) as i64, word(n + 3) as i64) };
            (stamp(0).id, (stamp(0).changed, stamp(4)))
        };
        Table { rows: bytes.as_chunks::<ROW>().0.iter().map(row).collect() }
    }
}
