//! Recognizes the folders that programs search, like those of a compiler's `-I`. The kernel may [remember](super::remembered) what is
//! missing there.
//!
//! A search asks for one name in folder after folder. A job that waits for others' files asks for name after name in one folder, or
//! for few names. It must not be told that a file is missing when it has seen a later one.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use foldhash::{HashMap, HashSet};

/// Different names from which on a folder counts as searched.
const MANY: usize = 16;
/// Most names, and most threads. Beyond them, all are forgotten.
const MOST: usize = 1 << 16;
const MOST_THREADS: usize = 1024;

/// The names that threads have searched for, as hashes.
#[derive(Default)]
pub struct Searches {
    /// The folder and the name that each thread has missed last.
    last: HashMap<u32, (u64, u64)>,
    /// The names of searches in each folder since its last change, and their number.
    names: HashMap<u64, HashSet<u64>>,
    count: usize,
}

impl Searches {
    /// Notes that a thread has missed a name. Returns whether searches do that there.
    pub fn miss(&mut self, thread: u32, folder: u64, name: &[u8]) -> bool {
        if self.count >= MOST || self.last.len() >= MOST_THREADS {
            *self = Searches::default();
        }
        let name = FixedState::default().hash_one(name);
        let is_known =
            self.names.get(&folder).is_some_and(|names| names.len() >= MANY && names.contains(&name));
        if let Some((before, missed)) = self.last.insert(thread, (folder, name))
            && missed == name
            && before != folder
        {
            for folder in [before, folder] {
                self.count += usize::from(self.names.entry(folder).or_default().insert(name));
            }
        }
        is_known
    }

    /// Forgets a folder that has changed.
    pub fn forget(&mut self, folder: u64) {
        self.count -= self.names.remove(&folder).map_or(0, |names| names.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_names_in_folder_after_folder_are_a_search() {
        let mut searches = Searches::default();
        let mut ask = |folders: &[u64], names: std::ops::Range<u8>| {
            let all = names.flat_map(|name| folders.iter().map(move |folder| (*folder, name)));
            all.filter(|(folder, name)| searches.miss(7, *folder, &[*name])).count()
        };
        assert_eq!([ask(&[1], 0..99), ask(&[1], 0..99)], [0, 0], "results in one folder");
        assert_eq!([ask(&[1, 2, 3], 0..3), ask(&[1, 2, 3], 0..3)], [0, 0], "a few results in each folder");
        assert_eq!([ask(&[4, 5], 0..20), ask(&[4, 5], 0..20), ask(&[4], 50..60)], [0, 40, 0]);
        searches.forget(4);
        assert_eq!([4, 5].map(|folder| searches.miss(8, folder, &[0])), [false, true]);
    }
}
