//! Finds the parts of a staging area that differ from the last checkpoint. The driver does not report which pages a GPU has written.

use super::staging::BODY;
use crate::inspect::parallel;
use crate::ranges::Ranges;
use crate::tracee::TraceeError;
use std::cell::RefCell;
use std::hash::{BuildHasher, RandomState};
use twox_hash::XxHash3_128;

/// The unit of comparison, bytes. It fits into a core's cache.
const BLOCK: u64 = 256 << 10;

/// The digests of the blocks that a receiver has of one process' staging area.
#[derive(Debug)]
pub struct Digests {
    seed: u64,
    blocks: Vec<u128>,
}

impl Default for Digests {
    fn default() -> Digests {
        Digests { seed: RandomState::new().hash_one(()), blocks: Vec::new() }
    }
}

impl Digests {
    /// The ranges among the first `bytes` of a process' area that have changed since the last call: starts and ends.
    pub fn update(&mut self, pid: i32, bytes: u64) -> Result<Vec<(u64, u64)>, TraceeError> {
        self.update_range(pid, BODY, BODY + bytes)
    }

    fn update_range(&mut self, pid: i32, start: u64, end: u64) -> Result<Vec<(u64, u64)>, TraceeError> {
        thread_local!(static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BLOCK as usize]));
        let blocks = Vec::from_iter((start..end).step_by(BLOCK as usize).map(|at| (at, end.min(at + BLOCK))));
        let digest = |(start, end): (u64, u64)| {
            BUFFER.with_borrow_mut(|buffer| {
                let block = &mut buffer[..(end - start) as usize];
                linux::process_vm::read(pid, start, block)
                    .map(|()| XxHash3_128::oneshot_with_seed(self.seed, block))
            })
        };
        let now: Result<Vec<u128>, _> = parallel::over(&blocks, digest).into_iter().collect();
        let now = now.map_err(|errno| TraceeError::kernel("reading GPU memory", pid, errno))?;
        let before = std::mem::replace(&mut self.blocks, now);
        let changed = (0..blocks.len()).filter(|&at| before.get(at) != Some(&self.blocks[at]));
        Ok(Ranges::from_iter(changed.map(|at| blocks[at])).into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blocks_that_are_new_or_differ_are_reported() {
        let mut memory = vec![7u8; 40 * BLOCK as usize];
        let (start, mut digests) = (memory.as_ptr() as u64, Digests::default());
        let mut changes = |memory: &[u8], length: u64| {
            let changes =
                digests.update_range(std::process::id() as i32, memory.as_ptr() as u64, start + length);
            Vec::from_iter(changes.expect("reads").into_iter().map(|(from, to)| (from - start, to - start)))
        };
        assert_eq!(changes(&memory, 30 * BLOCK + 4096), [(0, 30 * BLOCK + 4096)]);
        assert_eq!(changes(&memory, 30 * BLOCK + 4096), []);
        memory[5 * BLOCK as usize - 1] = 8;
        assert_eq!(changes(&memory, 40 * BLOCK), [(4 * BLOCK, 5 * BLOCK), (30 * BLOCK, 40 * BLOCK)]);
        assert_eq!(changes(&memory, 10 * BLOCK), []);
        assert_eq!(changes(&memory, 11 * BLOCK), [(10 * BLOCK, 11 * BLOCK)]);
    }
}
