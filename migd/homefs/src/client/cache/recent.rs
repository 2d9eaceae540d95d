//! The facts of home's last reply that have no lease, as on NFS.
//!
//! These facts let a thread walk the rest of its path, and end its stat(2), without a further question. Each serves once, and only
//! if home has said nothing else since the question: no guest can have learned of a later change then.

use crate::proto::Stat;
use std::time::{Duration, Instant};

/// The time for which the facts serve at most.
const LASTS: Duration = Duration::from_millis(10);

pub struct Recent {
    /// The thread with whose rights they were found.
    thread: u32,
    told: Instant,
    names: Vec<(u64, Vec<u8>, Option<u64>)>,
    stats: Vec<(u64, Stat)>,
    /// The nodes that the names have led to, each of which counts as used.
    nodes: Vec<u64>,
}

impl Recent {
    pub fn new(thread: u32) -> Recent {
        Recent { thread, told: Instant::now(), names: Vec::new(), stats: Vec::new(), nodes: Vec::new() }
    }

    /// Whether this waits for the reply to a thread.
    pub fn is_for(&self, thread: u32) -> bool {
        self.thread == thread && self.names.is_empty() && self.stats.is_empty()
    }

    pub fn add_name(&mut self, folder: u64, name: Vec<u8>, node: Option<u64>) {
        self.nodes.extend(node);
        self.names.push((folder, name, node));
    }

    pub fn add_stat(&mut self, node: u64, stat: Stat) {
        self.stats.push((node, stat));
    }

    fn serves(&self, thread: u32) -> Option<()> {
        (thread == self.thread && self.told.elapsed() < LASTS).then_some(())
    }

    pub fn take_name(&mut self, thread: u32, folder: u64, name: &[u8]) -> Option<Option<u64>> {
        self.serves(thread)?;
        let at = self.names.iter().position(|(of, other, _)| *of == folder && other == name)?;
        Some(self.names.swap_remove(at).2)
    }

    /// The attributes for an entry.
    pub fn stat(&self, thread: u32, node: u64) -> Option<Stat> {
        self.serves(thread)?;
        self.stats.iter().find(|(of, _)| *of == node).map(|(_, stat)| *stat)
    }

    /// The attributes for a stat(2) at the end of the path. Those of a mount's root were found without a question to its server.
    pub fn take_stat(&mut self, thread: u32, node: u64) -> Option<Stat> {
        self.serves(thread)?;
        let is_fit = |(of, stat): &(u64, Stat)| {
            *of == node && stat.attributes.0 & libc::STATX_ATTR_MOUNT_ROOT as u64 == 0
        };
        self.names.clear();
        std::mem::take(&mut self.stats).pop().filter(is_fit).map(|(_, stat)| stat)
    }

    pub fn into_nodes(self) -> Vec<u64> {
        self.nodes
    }
}
