//! Measures the resident memory that forked workers have in common with their parents. A sum of their RSS has it once for each.
//!
//! Only a walk through the page tables tells that, in some 10 ms for each GiB. So a thread of its own does it now and then.

use crate::priority;
use linux::proc;
use linux::proc::status::Status;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The memory below which a process is not worth a walk, bytes. A move gives such a one copies.
const LEAST: u64 = checkpoint::restore::prefill::WORTH_A_FORK;

/// The pause after a measurement, in times of its duration.
const PAUSE: u32 = 50;

/// A process, as `/proc/PID/stat` describes it.
#[derive(Debug, Clone, Copy)]
pub struct Resident {
    pub parent: i32,
    pub bytes: u64,
    /// The start of its stack, which a child has from its parent until it executes a program.
    pub stack: u64,
}

/// The last measurement.
#[derive(Default)]
pub struct CommonPages(Arc<Mutex<Measured>>);

#[derive(Default)]
struct Measured {
    /// By PIDs: resident bytes that any other process has too.
    shared: BTreeMap<i32, u64>,
    is_under_way: bool,
    next: Option<Instant>,
}

impl CommonPages {
    /// The bytes that each worker among these processes has in common with its parent. This never waits: a worker that has not
    /// been measured counts as just forked.
    pub fn among(&self, all: &BTreeMap<i32, Resident>) -> BTreeMap<i32, u64> {
        let mut measured = self.0.lock();
        let (mut common, mut wanted) = (BTreeMap::new(), BTreeMap::new());
        for (&pid, own) in all {
            let parent = all.get(&own.parent).filter(|parent| parent.stack == own.stack);
            let most = parent.map_or(0, |parent| parent.bytes.min(own.bytes));
            if most >= LEAST {
                let both = measured.shared.get(&pid).zip(measured.shared.get(&own.parent));
                common.insert(pid, both.map_or(most, |(own, parents)| most.min(*own).min(*parents)));
                wanted.insert(pid, 0);
                wanted.insert(own.parent, 0);
            }
        }
        if !wanted.is_empty()
            && !measured.is_under_way
            && measured.next.is_none_or(|next| Instant::now() >= next)
        {
            let result = Arc::clone(&self.0);
            measured.is_under_way =
                linux::threads::spawn("common-pages", move || measure(wanted, &result)).is_ok();
        }
        common
    }
}

fn measure(mut shared: BTreeMap<i32, u64>, result: &Mutex<Measured>) {
    priority::step_back();
    let begun = Instant::now();
    for (&pid, bytes) in &mut shared {
        let sums = Status::parse(&proc::read(pid, "smaps_rollup").unwrap_or_default());
        *bytes =
            ["Shared_Clean", "Shared_Dirty"].iter().filter_map(|key| sums.decimal(key)).sum::<u64>() << 10;
    }
    *result.lock() =
        Measured { shared, is_under_way: false, next: Some(Instant::now() + begun.elapsed() * PAUSE) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pages_that_a_fork_and_its_parent_both_share_count() {
        let shared = [(1, 60), (2, 90), (3, 10), (5, 90)].map(|(pid, mib)| (pid, mib << 20)).into();
        let pages = CommonPages(Arc::new(Mutex::new(Measured { shared, is_under_way: true, next: None })));
        let all =
            [(1, 0, 100, 7), (2, 1, 100, 7), (3, 1, 100, 7), (4, 1, 120, 7), (5, 1, 100, 8), (6, 1, 1, 7)];
        let all = all.map(|(pid, parent, mib, stack)| (pid, Resident { parent, bytes: mib << 20, stack }));
        assert_eq!(pages.among(&all.into()), [(2, 60 << 20), (3, 10 << 20), (4, 100 << 20)].into());
    }
}
