//! Finds changes of watched files that make no event ([`Device::hides_some_changes`](crate::home::devices::Device::hides_some_changes)).
//!
//! Such changes are rare, and no program that works with the files makes them. So it is enough to look at some of the files each second.

use std::os::fd::AsFd;

use linux::statx::statx_fd;

use super::Leases;
use crate::home::Shared;
use crate::home::nodes::Node;

/// About so many files are looked at in a turn.
const IN_A_TURN: usize = 2048;

/// A file's time of last change, and its blocks, which ZFS counts some seconds after a write.
pub type Stamp = (i64, u32, u64);

/// `None`: the file is gone.
pub(super) fn stamp(node: &Node) -> Option<Stamp> {
    let found = statx_fd(node.fd().ok()?.as_fd(), libc::AT_STATX_DONT_SYNC).ok()?;
    Some((found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec, found.stx_blocks))
}

impl Leases {
    /// Ends the answers about those files of this turn that have changed since their watches began.
    pub fn find_silent_changes(&self, shared: &Shared, turn: u64) {
        let state = self.lock();
        let turns = state.stamps.len().div_ceil(IN_A_TURN) as u64;
        let due = state.stamps.iter().filter(|(node, _)| *node % turns == turn % turns);
        let mut files: Vec<(u64, Option<Stamp>)> = due.map(|(node, stamp)| (*node, *stamp)).collect();
        drop(state);
        files.retain(|(node, old)| {
            shared.nodes.keep_few_descriptors();
            shared.nodes.get(*node).is_ok_and(|node| stamp(&node) != *old)
        });
        self.end(shared, &mut self.lock(), files.into_iter().map(|(node, _)| node).collect());
    }
}
