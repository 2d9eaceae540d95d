//! The list of a folder.

use crate::lease::{Object, Part};
use crate::proto::fuse::Dirent;
use foldhash::HashSet;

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
