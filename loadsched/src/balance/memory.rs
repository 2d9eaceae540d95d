//! A node's memory, with the moves under way and the expected growth counted in.

use crate::{Node, Settings};

/// Falling memory is projected so far ahead, s, because a move takes its time.
pub const AHEAD_SECS: f64 = 5.0;
/// Full swap space is a sign of shortage only if less free memory than so many times the reserve is left.
const NEAR: f64 = 4.0;

/// All amounts are bytes.
#[derive(Debug, Clone)]
pub(crate) struct Memory {
    total: f64,
    free: f64,
    coming: f64,
    falls: f64,
    /// The expected growth of this home's processes on the node.
    growth: f64,
}

impl Memory {
    pub fn of(node: &Node) -> Memory {
        let (total, free) =
            (node.mem_total_bytes.max(1) as f64, node.mem_available_bytes.min(node.mem_total_bytes) as f64);
        Memory { total, free, coming: 0.0, falls: node.mem_falls_bytes_per_sec as f64, growth: 0.0 }
    }

    /// The memory of processes that had not arrived when the node measured. Its own figure may lack a part of that too.
    pub fn coming(&self) -> f64 {
        self.coming
    }

    /// The fall of free memory that the growth of no process explains, bytes a second.
    pub fn falls(&self) -> f64 {
        self.falls
    }

    /// Counts memory as used, or a negative amount as free.
    pub fn take(&mut self, bytes: f64) {
        self.free = (self.free - bytes).min(self.total);
    }

    pub fn expect_arrival(&mut self, bytes: f64) {
        self.coming += bytes;
    }

    /// Counts the growth of a process, which explains `bytes_per_sec` of the fall.
    pub fn expect_growth(&mut self, bytes: f64, bytes_per_sec: f64) {
        self.growth += bytes;
        self.falls = (self.falls - bytes_per_sec).max(0.0);
    }

    /// The memory that the node's processes are expected to take before a move could help.
    pub fn growth(&self) -> f64 {
        self.falls * AHEAD_SECS + self.growth
    }

    /// The part that is used if a process is on the node. `counted`: the figures contain it already.
    pub fn used_with(&self, bytes: f64, counted: bool) -> f64 {
        1.0 - (self.free + if counted { bytes } else { 0.0 } - bytes) / self.total
    }

    /// The memory that is to stay free.
    pub fn reserve(&self, settings: &Settings) -> f64 {
        self.total * settings.reserve_pct / 100.0
    }

    pub fn has_room(&self, bytes: f64, growth: f64, settings: &Settings) -> bool {
        self.free - bytes - growth > self.reserve(settings)
    }

    /// The memory that the reserve will lack before a move could help.
    pub fn lacks(&self, settings: &Settings) -> f64 {
        self.reserve(settings) + self.growth() - self.free - self.coming
    }

    pub fn is_low(&self, settings: &Settings) -> bool {
        self.free < self.reserve(settings) * NEAR
    }
}
