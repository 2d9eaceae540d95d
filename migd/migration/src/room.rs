//! Checks whether this node has memory to spare for what a process may need again.

use crate::machine::Machine;
use std::time::{Duration, Instant};

/// How often the memory of the node is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A node retains nothing when less than an eighth of its memory is available.
const LEFT: u64 = 8;

/// Decides whether a node has room for retained memory.
#[derive(Default)]
pub struct Room {
    machine: Option<Machine>,
    looked: Option<Instant>,
}

impl Room {
    /// Whether there is room at this moment.
    pub fn is_there(&mut self) -> bool {
        self.looked = Some(Instant::now());
        let offer = self.machine.get_or_insert_with(|| Machine::find(None, None)).offer(0, 0);
        offer.mem_available_bytes > offer.mem_total_bytes / LEFT
    }

    /// Whether there is no room any more. For loops: it looks only now and then.
    pub fn is_gone(&mut self) -> bool {
        self.looked.is_none_or(|looked| looked.elapsed() >= LOOK_EVERY) && !self.is_there()
    }
}
