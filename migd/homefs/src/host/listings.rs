//! Folders of which all names are known here (`home/listings.rs`): any other name is missing, and home need not be asked.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::abi::{InHeader, Reader, op};

/// Longest name on the file systems of which home sends lists.
const LONGEST: usize = 255;
/// Most names that are known. Beyond them, all are forgotten.
const MOST: usize = 1 << 18;

#[derive(Default)]
struct State {
    folders: HashMap<u64, HashSet<Vec<u8>>>,
    names: usize,
}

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
        let mut names = HashSet::new();
        while let Ok(name) = r.string() {
            names.insert(name.to_vec());
        }
        // The lock is held meanwhile, so a request that is not seen here comes to `makes` later.
        names.extend(being_made(folder));
        state.forget(folder);
        if state.names + names.len() > MOST {
            *state = State::default();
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

    /// Notes that home has removed a name. The kernel holds the folder until it has that answer, so no guest is making the name.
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
        let Ok(name) = Reader(body).name() else { return false };
        let state = self.lock();
        let names = state.folders.get(&header.nodeid);
        name.len() <= LONGEST && names.is_some_and(|names| !names.contains(name))
    }

    /// Whether home tells when others change this name, which may be there.
    pub fn has(&self, folder: u64, name: &[u8]) -> bool {
        self.lock().folders.get(&folder).is_some_and(|names| names.contains(name))
    }

    /// Forgets the names in these folders (u64 each).
    pub fn changed(&self, folders: &[u8]) {
        let (mut state, mut r) = (self.lock(), Reader(folders));
        while let Ok(folder) = r.u64() {
            state.forget(folder);
        }
    }

    /// Forgets a folder that the kernel has forgotten.
    pub fn forget(&self, folder: u64) {
        if self.is_used.load(Ordering::Acquire) {
            self.lock().forget(folder);
        }
    }
}

impl State {
    fn forget(&mut self, folder: u64) {
        self.names -= self.folders.remove(&folder).map_or(0, |names| names.len());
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
