//! The list of a folder.

use crate::lease::{Object, Part};
use crate::proto::fuse::Dirent;
use foldhash::HashSet;
use std::sync::Arc;

pub struct List {
    /// The entries, as in the replies to READDIR.
    pub entries: Vec<u8>,
    /// The parts under which the names would be leased, which all their spellings share.
    names: HashSet<Part>,
}

fn part_of(name: &[u8]) -> Part {
    Object::name(0, name).part
}

impl List {
    pub fn new(entries: Vec<u8>) -> List {
        List { names: Dirent::all(&entries).map(|entry| part_of(entry.name)).collect(), entries }
    }

    /// About the number of entries.
    pub fn count(&self) -> usize {
        self.names.len()
    }

    /// Whether a look-up is sure to find nothing. Some folders ignore case, which only ASCII has in a known way. And some names that
    /// begin with a dot are in no list, such as `.zfs`.
    pub fn lacks(&self, name: &[u8]) -> bool {
        name.is_ascii()
            && !name.starts_with(b".")
            && !self.names.contains(&Part::Attributes)
            && !self.names.contains(&part_of(name))
    }
}

/// A place in a list. A reader keeps the list with which it has begun: where the file system finds a position by counting entries,
/// one that went on in a changed folder would miss some.
pub struct Cursor {
    list: Arc<List>,
    /// The position at which the last request has ended, and its place in the entries.
    next: (i64, usize),
}

impl Cursor {
    pub fn new(list: Arc<List>) -> Cursor {
        Cursor { list, next: (0, 0) }
    }

    /// The entries from a position on, as far as they fit. `None`: the list has no such position.
    pub fn read(&mut self, position: i64, size: usize) -> Option<Vec<u8>> {
        let entries = &self.list.entries;
        if self.next.0 != position {
            let mut end = 0;
            Dirent::all(entries)
                .inspect(|entry| end += entry.size())
                .find(|entry| entry.head.off as i64 == position)?;
            self.next = (position, end);
        }
        let start = self.next.1;
        for entry in Dirent::all(&entries[start..]) {
            if self.next.1 + entry.size() > start + size {
                break;
            }
            self.next = (entry.head.off as i64, self.next.1 + entry.size());
        }
        Some(entries[start..self.next.1].to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::fuse::DirentHead;

    fn list(names: &[&str]) -> List {
        let mut entries = Vec::new();
        for name in names {
            Dirent {
                head: DirentHead { namelen: name.len() as u32, ..DirentHead::default() },
                name: name.as_bytes(),
            }
            .put(&mut entries);
        }
        List::new(entries)
    }

    #[test]
    fn a_name_is_missing_only_if_no_folder_could_take_it_for_another() {
        let lacks = |list: &List| ["k", "Make", "make", ".zfs", "ä"].map(|name| list.lacks(name.as_bytes()));
        assert_eq!(lacks(&list(&["Make"])), [true, false, false, false, false]);
        assert_eq!(lacks(&list(&["\u{212a}"])), [false; 5]);
    }
}
