//! Keeps jobs from exhausting the node's memory, also while the server is away.
//!
//! A run has no fixed limit: Java and Node.js would size their heaps by it, and a job would stand still beside free memory. Its
//! *brake* follows what the node can spare. At the brake, the kernel makes its processes wait, and kills none.

use super::Launcher;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// The room that a run always has beyond what it has reserved or uses, for its files' cache and the kernel's tables, bytes.
const SLACK: u64 = 64 << 20;
/// How long a reading of the node's free memory is used.
const FRESH: Duration = Duration::from_millis(100);

/// The bytes that the kernel could give without swapping, and when that was read.
#[derive(Default)]
pub struct Available(Cell<Option<(u64, Instant)>>);

impl Available {
    fn bytes(&self) -> u64 {
        if let Some((bytes, _)) = self.0.get().filter(|(_, at)| at.elapsed() < FRESH) {
            return bytes;
        }
        let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let kib = text
            .lines()
            .find_map(|line| line.strip_prefix("MemAvailable:")?.trim_end_matches("kB").trim().parse().ok());
        let bytes = kib.map_or(u64::MAX, |kib: u64| kib << 10);
        self.0.set(Some((bytes, Instant::now())));
        bytes
    }
}

/// What a node of this size keeps for itself, bytes.
fn margin(memory: u64) -> u64 {
    (memory / 8).clamp(128 << 20, 2 << 30)
}

/// The brake of a run that was `promised` so many bytes at its start, `uses` so many, and has had the brake `before`.
pub fn brake(promised: u64, uses: u64, spare: u64, before: u64) -> u64 {
    let wanted = match spare.checked_ilog2().filter(|_| spare >= SLACK / 4) {
        // Only the first three bits count, so that the brake changes seldom.
        Some(highest) => {
            uses.next_multiple_of(SLACK / 2) + SLACK / 2 + (spare >> (highest - 2) << (highest - 2))
        }
        // It must not creep up with the run.
        None => before.min(uses + SLACK),
    };
    wanted.max(promised.saturating_add(SLACK))
}

impl Launcher {
    /// The bytes by which one run may grow before the next look. Those that are growing at the same time share them.
    pub(super) fn spare_memory(&self) -> u64 {
        let memory = self.pulse.borrow().as_ref().map_or(u64::MAX, |pulse| pulse.offer.memory);
        let runs = self.runs.borrow();
        let running = || runs.values().filter(|slot| slot.ended.is_none());
        let left =
            memory.saturating_sub(running().map(|slot| slot.memory.here).sum()).min(self.available.bytes());
        left.saturating_sub(margin(memory))
            / running().filter(|slot| slot.memory.is_growing).count().max(1) as u64
    }
}

/// A run's use of memory at the last look.
#[derive(Clone, Copy, Default)]
pub struct Use {
    /// The bytes on all nodes, and on this one.
    pub all: u64,
    pub here: u64,
    pub is_growing: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_run_that_grows_without_end_stops_near_the_margin() {
        for memory in [1536 * MIB, 4096 * MIB, 262_144 * MIB] {
            let (mut uses, mut limit) = (0, 0);
            for _ in 0..100 {
                limit = brake(100 * MIB, uses, (memory - margin(memory)).saturating_sub(uses), limit);
                uses = limit;
            }
            assert!(
                (memory - margin(memory) - SLACK..=memory - margin(memory) + SLACK).contains(&uses),
                "{uses} of {memory}"
            );
        }
    }

    #[test]
    fn a_run_keeps_what_it_was_promised_on_a_full_node() {
        assert_eq!(brake(2048 * MIB, 10 * MIB, 0, 9000 * MIB), 2048 * MIB + SLACK);
    }
}
