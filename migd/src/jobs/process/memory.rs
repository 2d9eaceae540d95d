//! The memory of a process, where it runs.

use super::growth::Growth;
use wire::session::RoundFigures;

/// The size of a page in [`RoundFigures::pages`], bytes.
const PAGE: f64 = 4096.0;

#[derive(Debug, Clone, Default)]
pub struct Memory {
    rss_bytes: u64,
    /// The part of it that the parent has too, on the same node.
    common_bytes: u64,
    is_joined: bool,
    growth: Growth,
    dirty_bytes_per_sec: u64,
}

impl Memory {
    pub(super) fn new(rss_bytes: u64, common_bytes: u64) -> Memory {
        Memory { rss_bytes, common_bytes, ..Memory::default() }
    }

    pub fn rss_bytes(&self) -> u64 {
        self.rss_bytes
    }

    /// The resident memory that the process adds to its parent's, bytes.
    pub fn own_bytes(&self) -> u64 {
        self.rss_bytes.saturating_sub(self.common_bytes)
    }

    /// While it is away: whether the process shares writable memory with another one.
    pub fn is_joined(&self) -> bool {
        self.is_joined
    }

    pub fn growth(&self) -> Growth {
        self.growth
    }

    /// Memory that the process writes to, bytes a second, as its last live move has found; 0: there was none.
    pub fn dirty_bytes_per_sec(&self) -> u64 {
        self.dirty_bytes_per_sec
    }

    pub fn measured(&mut self, rss_bytes: u64, common_bytes: u64) {
        (self.rss_bytes, self.common_bytes) = (rss_bytes, common_bytes);
    }

    pub fn set_joined(&mut self, is_joined: bool) {
        self.is_joined = is_joined;
    }

    /// `elapsed_ms` is absent at the first look on a node. If the process `is_new`, all of its own memory is growth then.
    pub(super) fn follow_growth(&mut self, elapsed_ms: Option<f64>, is_new: bool) {
        if elapsed_ms.is_none() && is_new {
            self.growth.begin(self.own_bytes());
        }
        self.growth.see(self.rss_bytes, elapsed_ms);
    }

    /// Takes in the rounds of a live move, which show how much memory the process writes to: each page that was written
    /// while a round was sent is in the next one.
    pub fn wrote(&mut self, rounds: &[RoundFigures]) {
        let pages: u64 = rounds.iter().skip(1).map(|round| round.pages).sum();
        let us: u64 = rounds.iter().rev().skip(1).map(|round| round.us).sum();
        if us > 0 {
            let bytes_per_sec = (pages as f64 * PAGE * 1e6 / us as f64) as u64;
            // Short rounds may contain the same pages again and again. Within a second they count once, so the whole
            // memory is the limit.
            self.dirty_bytes_per_sec = bytes_per_sec.min(self.rss_bytes);
        }
    }
}
