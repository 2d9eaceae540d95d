//! Memory that a process rewrites between any two checkpoints.
//!
//! Each armed page there costs the process a page fault, and is saved again all the same. So such blocks are disarmed after a
//! checkpoint, and count as written. One page of each stays armed, to tell when the process has left the block alone.

use super::PAGE;
use std::collections::{BTreeMap, BTreeSet};

/// Size of a block, bytes.
pub const BLOCK: u64 = 2 << 20;
/// An armed block counts as rewritten from so many written bytes on.
const NEARLY_ALL: u64 = BLOCK / 8 * 7;
/// Distance between the armed pages of two checkpoints. It is odd in pages, so each page has its turn.
const STRIDE: u64 = 197 * PAGE;

/// The blocks of one process, by their addresses.
#[derive(Debug, Default)]
pub struct Rewritten {
    /// The blocks that were rewritten before the last checkpoint. `None`: that was the first one.
    last: Option<BTreeSet<u64>>,
    /// The blocks that were rewritten twice in a row. A block that is written once must not be saved twice.
    disarmed: BTreeSet<u64>,
    /// Place of the armed page in each of these.
    probe: u64,
}

impl Rewritten {
    /// Takes the ranges that count as written at the beginning of a checkpoint.
    pub fn note(&mut self, written: &[(u64, u64)]) {
        let mut bytes = BTreeMap::<u64, u64>::new();
        for &(start, end) in written {
            for block in (start / BLOCK * BLOCK..end).step_by(BLOCK as usize) {
                *bytes.entry(block).or_default() += end.min(block + BLOCK) - start.max(block);
            }
        }
        bytes.retain(|block, bytes| *bytes >= if self.disarmed.contains(block) { BLOCK } else { NEARLY_ALL });
        let now: BTreeSet<u64> = bytes.into_keys().collect();
        self.disarmed = &now & self.last.as_ref().unwrap_or(&now);
        self.last = Some(now);
        self.probe = (self.probe + STRIDE) % BLOCK;
    }

    /// The ranges to be disarmed when the checkpoint is taken.
    pub fn to_disarm(&self) -> Vec<(u64, u64)> {
        let around = |&block: &u64| [(block, block + self.probe), (block + self.probe + PAGE, block + BLOCK)];
        super::merged(self.disarmed.iter().flat_map(around).filter(|(start, end)| start < end).collect())
    }
}
