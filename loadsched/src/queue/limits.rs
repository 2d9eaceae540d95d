//! The limits that users and groups have left while a plan grows.

use super::{Limit, Share};

/// The rest of each limit.
#[derive(Debug, Clone)]
pub struct Limits(Vec<Limit>);

impl Limits {
    pub fn new(limits: &[Limit]) -> Limits {
        Limits(limits.to_vec())
    }

    /// Whether the limits `which` allow a further task with these CPUs and this memory.
    pub fn allow(&self, which: &[usize], (cpus, memory): (u64, u64)) -> bool {
        which
            .iter()
            .map(|&at| &self.0[at])
            .all(|left| left.tasks > 0 && left.cpus >= cpus && left.memory >= memory)
    }

    /// Counts a task against the limits `which`.
    pub fn charge(&mut self, which: &[usize], (cpus, memory): (u64, u64)) {
        for &at in which {
            let left = &mut self.0[at];
            left.tasks = left.tasks.saturating_sub(1);
            left.cpus = left.cpus.saturating_sub(cpus);
            left.memory = left.memory.saturating_sub(memory);
        }
    }
}

/// The CPUs and the memory of all shares.
pub fn sum(shares: &[Share]) -> (u64, u64) {
    shares.iter().fold((0, 0), |(cpus, memory), share| {
        (cpus + u64::from(share.amount.cpus), share.amount.memory.saturating_add(memory))
    })
}
