//! Folders that the kernel finds in another folder than the one in which it knows them.
//!
//! The kernel moves such a folder to its new place, but only if no rename between two folders is under way (`__d_unalias`,
//! fs/dcache.c). Otherwise the look-up fails with `ESTALE`, and the kernel tries once more. In a rename of that very folder, both
//! tries would fail. So the second one is called off, a thread of the host looks for the folder, and the guest repeats its call.

use crate::client::call::Call;
use crate::client::hold::is_own_thread;
use crate::client::threads::repeat;
use checkpoint::tracee::restart;
use foldhash::HashMap;
use linux::proc::call_of_asker;
use parking_lot::Mutex;
use std::collections::BTreeMap;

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
    /// Notes that the kernel is about to find a folder under a name.
    pub fn found(&self, above: u64, name: &[u8], folder: u64) {
        let mut state = self.0.lock();
        if state.above.insert(folder, above).is_some_and(|before| before != above) {
            if state.moved.len() >= MOST {
                state.moved.clear();
            }
            state.moved.insert((above, name.to_vec()), folder);
        }
    }

    /// Forgets a folder that the kernel has forgotten.
    pub fn forget(&self, folder: u64) {
        self.0.lock().above.remove(&folder);
    }

    /// Answers a LOOKUP that may be the second try for a moved folder. `None`: the request is an ordinary one.
    pub fn place(&self, call: &Call<'_>, name: &[u8]) -> Option<()> {
        let state = Some(self.0.lock()).filter(|state| !state.moved.is_empty())?;
        let place = (call.header.nodeid, name.to_vec());
        let folder = state.moved.get(&place).copied().filter(|folder| state.above.contains_key(folder))?;
        drop(state);
        (call.view.hooks.may_remember() && !is_own_thread(call.tid())).then_some(())?;
        call_of_asker(call.tid()).filter(|(number, _)| restart::ends_with_its_path(*number))?;
        repeat::after(call, || {
            call.view.tree.look_for(folder);
            self.0.lock().moved.remove(&place);
        })
    }
}
