//! Where a process runs, and how it came there.

use std::time::Instant;

#[derive(Debug, Clone, Default)]
pub struct Place {
    node: String,
    root: Option<i32>,
    moving: Option<u64>,
    moved_at: Option<Instant>,
    first_node: Option<String>,
    is_sent: bool,
    is_cut_off: bool,
}

impl Place {
    pub(super) fn on(node: &str) -> Place {
        Place { node: node.into(), ..Place::default() }
    }

    /// The place of a child that has left with this process, or was started beside it on the host.
    pub fn of_child(&self) -> Option<Place> {
        self.root.map(|_| Place { root: self.root, ..Place::on(&self.node) })
    }

    pub fn node(&self) -> &str {
        &self.node
    }

    /// While the process is away: the first process of its subtree, perhaps itself. That PID names the subtree's shepherd.
    pub fn root(&self) -> Option<i32> {
        self.root
    }

    /// The number of the move or checkpoint that has claimed the process.
    pub fn moving(&self) -> Option<u64> {
        self.moving
    }

    /// When the process last arrived on a node.
    pub fn moved_at(&self) -> Option<Instant> {
        self.moved_at
    }

    /// The node from which the process made its first move.
    pub fn first_node(&self) -> Option<&str> {
        self.first_node.as_deref()
    }

    /// Whether the balancer has chosen the present node.
    pub fn is_sent(&self) -> bool {
        self.is_sent
    }

    /// Whether the process is paused, as its host and its home do not hear each other.
    pub fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }

    pub fn claim(&mut self, id: u64) {
        self.moving = Some(id);
    }

    /// Ends the claim of this move. Returns whether it had one.
    pub fn release(&mut self, id: u64) -> bool {
        self.moving.take_if(|moving| *moving == id).is_some()
    }

    pub fn join(&mut self, root: Option<i32>) {
        self.root = root;
    }

    pub fn set_sent(&mut self, is_sent: bool) {
        self.is_sent = is_sent;
    }

    pub fn set_cut_off(&mut self, is_cut_off: bool) {
        self.is_cut_off = is_cut_off;
    }

    pub(super) fn arrived(&mut self, node: &str, by_move: bool, now: Instant) {
        let from = std::mem::replace(&mut self.node, node.into());
        (self.moved_at, self.is_cut_off) = (Some(now), false);
        if by_move {
            self.first_node.get_or_insert(from);
        }
    }
}
