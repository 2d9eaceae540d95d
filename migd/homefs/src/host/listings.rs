//! Folders of which all names are known here (`home/listings.rs`): any other name is missing, and home need not be asked.
//! Nor is it asked twice for a folder in them, which a kernel before Linux 6.2 looks up for each path, or for a file whose
//! attributes are known.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use foldhash::{HashMap, HashSet};

use super::answers::Question;
use super::listed_rights::ListedRights;
use super::remembered::is_to_be;
use crate::abi::{self, ATTR, ENTRY, InHeader, MODE_AT, OUT_HEADER, Reader, op};

/// Longest name on the file systems of which home sends lists.
const LONGEST: usize = 255;
/// Most names that are known. Beyond them, all are forgotten.
const MOST: usize = 1 << 18;

#[derive(Default)]
struct State {
    folders: HashMap<u64, HashSet<Vec<u8>>>,
    names: usize,
    /// Home's answers about the folders and regular files in each of these (`struct fuse_entry_out`), and the place of each answer by its node.
    entries: HashMap<u64, HashMap<Vec<u8>, [u8; ENTRY]>>,
    places: HashMap<u64, (u64, Vec<u8>)>,
    renames: Renames,
    rights: ListedRights,
}

/// The number of renames and removals that have been answered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Renames(u64);

/// The names that may be there, by folder.
#[derive(Default)]
pub struct Listings {
    state: Mutex<State>,
    is_used: AtomicBool,
}

impl Listings {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes home's list of a folder's names. `being_made` gives the names that guests are making there: home may have
    /// looked before.
    pub fn listed(&self, body: &[u8], being_made: impl FnOnce(u64) -> Vec<Vec<u8>>) {
        let mut r = Reader(body);
        let Ok(folder) = r.u64() else { return };
        let mut state = self.lock();
        self.is_used.store(true, Ordering::Release);
        let mut names = HashSet::default();
        while let Ok(name) = r.string() {
            names.insert(name.to_vec());
        }
        // The lock is held meanwhile, so a request that is not seen here comes to `makes` later.
        names.extend(being_made(folder));
        state.forget(folder);
        if state.names + names.len() > MOST {
            *state = State { renames: state.renames, ..State::default() };
        }
        state.names += names.len();
        state.folders.insert(folder, names);
    }

    /// Notes that a guest makes something. To be called when the request can be seen, and before it is sent.
    pub fn makes(&self, folder: u64, name: &[u8]) {
        if self.is_used.load(Ordering::Acquire) {
            let mut state = self.lock();
            if state.folders.get_mut(&folder).is_some_and(|names| names.insert(name.to_vec())) {
                state.names += 1;
            }
        }
    }

    /// Notes that a removal is about to be answered. The kernel holds the folder until then, so no guest is making the name.
    pub fn removed(&self, folder: u64, name: &[u8]) {
        let mut state = self.lock();
        if state.folders.get_mut(&folder).is_some_and(|names| names.remove(name)) {
            state.names -= 1;
        }
    }

    /// Whether nothing has the name for which a LOOKUP asks.
    pub fn lacks(&self, header: &InHeader, body: &[u8]) -> bool {
        if header.opcode != op::LOOKUP || !self.is_used.load(Ordering::Acquire) {
            return false;
        }
        Reader(body).name().is_ok_and(|name| self.is_missing(header.nodeid, name))
    }

    /// Whether nothing has this name.
    pub fn is_missing(&self, folder: u64, name: &[u8]) -> bool {
        name.len() <= LONGEST && self.lock().folders.get(&folder).is_some_and(|names| !names.contains(name))
    }

    /// Notes a request for which no other answer is known. Returns whether it needs only a right that home has given.
    pub fn allows(&self, header: &InHeader, body: &[u8]) -> bool {
        matches!(header.opcode, op::ACCESS | op::OPENDIR | op::FSYNCDIR) && {
            let mut state = self.lock();
            state.folders.contains_key(&header.nodeid) && state.rights.asks(header, body)
        }
    }

    /// Notes that an ACCESS or an OPENDIR has succeeded.
    pub fn allow(&self, folder: u64, question: &Question) {
        self.lock().rights.give(folder, question);
    }

    /// To be called before a request about a name is sent.
    pub fn renames(&self) -> Renames {
        self.lock().renames
    }

    /// Keeps home's answer about a name, if every guest may use it: that of a folder says so itself, and that of a regular
    /// file `is_listed`. A rename since the question may have overtaken the answer.
    pub fn found(
        &self,
        folder: u64,
        name: &[u8],
        entry: &[u8],
        is_listed: bool,
        asked: Renames,
    ) -> Option<()> {
        let entry =
            entry.first_chunk::<ENTRY>().filter(|entry| is_listed || is_folder(entry) && is_to_be(*entry))?;
        let node = Reader(entry).u64().ok()?;
        let mut state = self.lock();
        if state.renames == asked && state.folders.contains_key(&folder) {
            state.forget_entry(node);
            state.places.insert(node, (folder, name.to_vec()));
            state.entries.entry(folder).or_default().insert(name.to_vec(), *entry);
        }
        Some(())
    }

    /// Notes that a rename of these names, or a removal, is about to be answered.
    pub fn renamed(&self, names: &[(u64, Vec<u8>)]) {
        let mut state = self.lock();
        state.renames.0 += 1;
        for (folder, name) in names {
            state.entries.get_mut(folder).and_then(|entries| entries.remove(name));
        }
    }

    /// Answers a LOOKUP. A regular file needs its present `attributes`. `found` gets the node and the entry, before either can
    /// be forgotten.
    pub fn answer(
        &self,
        header: &InHeader,
        name: &[u8],
        attributes: impl FnOnce(u64) -> Option<[u8; ATTR]>,
        found: impl FnOnce(u64, &mut [u8]),
    ) -> Option<Vec<u8>> {
        let state = self.lock();
        let entry = state.entries.get(&header.nodeid)?.get(name)?;
        let node = Reader(entry).u64().ok()?;
        let mut reply = match is_folder(entry) {
            true => [&[0; OUT_HEADER][..], entry].concat(),
            // Without time-outs: the kernel takes the file's length and rights from each look-up.
            false => [&[0; OUT_HEADER][..], &entry[..8], &[0; ENTRY - ATTR - 8], &attributes(node)?].concat(),
        };
        found(node, &mut reply[OUT_HEADER..]);
        abi::put_header(&mut reply, header.unique, 0);
        Some(reply)
    }

    /// Whether home tells when others change this name, which may be there.
    pub fn has(&self, folder: u64, name: &[u8]) -> bool {
        self.lock().folders.get(&folder).is_some_and(|names| names.contains(name))
    }

    /// The folder with this name, if it is known to be empty.
    pub fn empty_folder(&self, above: u64, name: &[u8]) -> Option<u64> {
        let state = self.lock();
        let folder = Reader(state.entries.get(&above)?.get(name)?).u64().ok()?;
        state.folders.get(&folder)?.iter().all(|name| matches!(&name[..], b"." | b"..")).then_some(folder)
    }

    /// Forgets the names in these folders (u64 each).
    pub fn changed(&self, folders: &[u8]) {
        let (mut state, mut r) = (self.lock(), Reader(folders));
        while let Ok(folder) = r.u64() {
            state.forget(folder);
        }
    }

    /// Forgets a folder or a file that the kernel has forgotten.
    pub fn forget(&self, folder: u64) {
        if self.is_used.load(Ordering::Acquire) {
            let mut state = self.lock();
            state.forget(folder);
            state.forget_entry(folder);
        }
    }
}

/// Whether a `struct fuse_entry_out` is that of a folder.
pub fn is_folder(entry: &[u8; ENTRY]) -> bool {
    Reader(&entry[ENTRY - ATTR + MODE_AT..]).u32().is_ok_and(|mode| mode & libc::S_IFMT == libc::S_IFDIR)
}

impl State {
    fn forget(&mut self, folder: u64) {
        self.names -= self.folders.remove(&folder).map_or(0, |names| names.len());
        self.entries.remove(&folder);
        self.rights.forget(folder);
    }

    fn forget_entry(&mut self, node: u64) {
        if let Some((folder, name)) = self.places.remove(&node) {
            self.entries.get_mut(&folder).and_then(|entries| entries.remove(&name));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_nobody_has_made_are_missing() {
        let listings = Listings::default();
        let lacks = |folder: u64, name: &str| {
            let header =
                InHeader { len: 0, opcode: op::LOOKUP, unique: 1, nodeid: folder, uid: 0, gid: 0, pid: 0 };
            listings.lacks(&header, format!("{name}\0").as_bytes())
        };
        assert!(!lacks(5, "new"), "nothing is known of the folder");
        let list = [&5u64.to_le_bytes()[..], b"old\0other\0"].concat();
        listings.listed(&list, |folder| vec![format!("made in {folder}").into_bytes()]);
        assert!(lacks(5, "new") && !lacks(6, "new") && !lacks(5, "old"));
        assert!(!lacks(5, "made in 5"), "home may have looked before it was made");
        listings.makes(5, b"new");
        assert!(!lacks(5, "new") && !lacks(5, &"n".repeat(256)) && !lacks(5, ".."));
        listings.changed(&5u64.to_le_bytes());
        assert!(!lacks(5, "newer"));
        assert_eq!(listings.lock().names, 0);
    }
}
