//! Files of a tmpfs or of ZFS that nobody has open for writing.
//!
//! Their times may not show a write through memory, so watches stand in for them. A writer's close ends the file's watch. So does its open,
//! as long as a host has the file open and could answer by itself. The kernel counts a writer before it reports the open, and until it
//! has reported the close (`do_dentry_open` and `__fput`).

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Weak};

use linux::file_lock::nobody_writes;

use super::{Leases, State, Watch};
use crate::home::Shared;
use crate::home::handles::Handle;

/// A time in which no writer has closed a file: its watch, and the last loss of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Spell(Watch, u64);

impl State {
    pub(super) fn spell_of(&self, node: u64) -> Option<Spell> {
        self.watches.get(&node).map(|watch| Spell(*watch, self.last_anywhere))
    }

    /// Whether a file that a host takes for quiet has a writer.
    pub(super) fn has_writer(&self, node: u64) -> bool {
        let reader = self.readers.get(&node).and_then(|all| all.iter().find_map(Weak::upgrade));
        reader.is_some_and(|reader| !nobody_writes(reader.file.as_fd()))
    }
}

impl Leases {
    /// The present spell of a file that has just been opened for reading. `None`: it is not watched, or has a writer.
    pub fn spell(&self, shared: &Shared, node: u64, file: BorrowedFd<'_>) -> Option<Spell> {
        let mut state = self.lock();
        (state.watches.contains_key(&node) && nobody_writes(file)).then_some(())?;
        self.take_changes(shared, &mut state);
        state.spell_of(node)
    }

    /// Has the open of a writer end the file's spell, as long as this handle is open.
    pub fn guard(&self, shared: &Shared, node: u64, reader: &Arc<Handle>) {
        let mut state = self.lock();
        if !state.watches.contains_key(&node) {
            return;
        }
        let readers = state.readers.entry(node).or_default();
        readers.retain(|other| other.strong_count() > 0);
        readers.push(Arc::downgrade(reader));
        if state.has_writer(node) {
            self.end(shared, &mut state, [node].into_iter().collect());
        }
    }
}
