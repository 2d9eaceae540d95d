//! Folders that the kernel finds in another folder than the one in which it knows them.
//!
//! The kernel moves such a folder to its new place, but only if no rename between two folders is under way
//! (`__d_unalias`, fs/dcache.c). Otherwise the look-up fails with `ESTALE`, and the kernel tries once more. In a rename of
//! that very folder, both tries would fail. So the second one is called off, a thread of the host looks for the folder,
//! and the guest repeats its call.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use checkpoint::tracee::restart;
use foldhash::HashMap;
use linux::proc::call_of_asker;

use super::HostView;
use super::stat::is_own_thread;
use crate::abi::{InHeader, Reader, op};

/// Most moved folders that are known. Beyond them, all are forgotten.
const MOST: usize = 1024;

#[derive(Default)]
struct State {
    /// The folder in which each folder was found last.
    above: HashMap<u64, u64>,
    /// The folders that the kernel may not have moved yet, by their new places.
    moved: BTreeMap<(u64, Vec<u8>), u64>,
}

/// The places of the folders that the kernel knows.
#[derive(Default)]
pub struct MovedFolders(Mutex<State>);

impl MovedFolders {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that the kernel is about to find a folder under a name.
    pub fn found(&self, above: u64, name: &[u8], folder: u64) {
        let mut state = self.lock();
        if state.above.insert(folder, above).is_some_and(|before| before != above) {
            if state.moved.len() >= MOST {
                state.moved.clear();
            }
            state.moved.insert((above, name.to_vec()), folder);
        }
    }

    /// Forgets a folder that the kernel has forgotten.
    pub fn forget(&self, folder: u64) {
        self.lock().above.remove(&folder);
    }
}

impl HostView {
    /// Answers a LOOKUP that may be the second try for a moved folder. `None`: the request is an ordinary one.
    pub(super) fn place_moved_folder(&self, header: &InHeader, body: &[u8]) -> Option<io::Result<()>> {
        let state = (header.opcode == op::LOOKUP)
            .then(|| self.moved_folders.lock())
            .filter(|state| !state.moved.is_empty())?;
        let place = (header.nodeid, Reader(body).name().ok()?.to_vec());
        let folder = state.moved.get(&place).copied().filter(|folder| state.above.contains_key(folder))?;
        drop(state);
        let tid = header.pid as i32;
        (self.hooks.may_remember() && !is_own_thread(tid)).then_some(())?;
        call_of_asker(tid).filter(|(number, _)| restart::ends_with_its_path(*number))?;
        self.repeat_after(header, &|| {
            self.names.look_for(folder);
            self.moved_folders.lock().moved.remove(&place);
        })
    }
}
