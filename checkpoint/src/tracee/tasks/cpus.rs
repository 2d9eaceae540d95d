//! Moves a thread from CPU to CPU, and restores its affinity.

use linux::sched;
use std::ops::Range;

/// Bound on the CPUs of a machine (`NR_CPUS`).
pub const MAX_CPUS: usize = 8192;

/// The affinity of a thread.
pub struct Cpus {
    tid: i32,
    /// The thread's affinity before it was changed.
    before: Option<Vec<u8>>,
}

impl Cpus {
    pub fn of(tid: i32) -> Cpus {
        Cpus { tid, before: None }
    }

    /// A thread that had this affinity before an earlier tracer changed it.
    pub fn that_had(tid: i32, before: Vec<u8>) -> Cpus {
        Cpus { tid, before: Some(before) }
    }

    /// The thread's own affinity.
    pub fn allowed(&self) -> Vec<u8> {
        self.before.clone().or_else(|| sched::affinity(self.tid).ok()).unwrap_or_default()
    }

    /// Moves the thread to the next CPU of a round where it may run. `false` if it was on all.
    pub fn go_on(&mut self, round: &mut Range<usize>) -> bool {
        let end = possible_range();
        round.take_while(|&cpu| cpu < end).any(|cpu| self.go_to(cpu))
    }

    /// Keeps the thread on one CPU. `false`: it may not run there.
    pub fn go_to(&mut self, cpu: usize) -> bool {
        if self.before.is_none() {
            self.before = sched::affinity(self.tid).ok();
        }
        let mut one = vec![0; MAX_CPUS / 8];
        one[cpu / 8] = 1 << (cpu % 8);
        self.before.is_some() && sched::set_affinity(self.tid, &one).is_ok()
    }

    /// Restores the affinity. A thread that was allowed all CPUs of its control group is allowed all again, so that it
    /// also gets CPUs that the group gets later.
    pub fn give_back(&self) {
        let Some(before) = &self.before else { return };
        let all = sched::set_affinity(self.tid, &[u8::MAX; MAX_CPUS / 8]);
        if all.is_err() || sched::affinity(self.tid).as_ref() != Ok(before) {
            let _ = sched::set_affinity(self.tid, before);
        }
    }
}

/// Ranges of CPUs in `/sys/devices/system/cpu/possible`, as "0-3,8-11".
fn possible() -> Vec<(u32, u32)> {
    let text = std::fs::read_to_string("/sys/devices/system/cpu/possible").unwrap_or_default();
    parse_ranges(text.trim())
}

fn parse_ranges(text: &str) -> Vec<(u32, u32)> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some((first.parse().ok()?, last.parse().ok()?))
    };
    text.split(',').filter_map(range).filter(|&(first, last): &(u32, u32)| first <= last).collect()
}

/// Number of CPUs as the kernel counts them (num_possible_cpus).
pub fn possible_cpus() -> u32 {
    possible().iter().map(|(first, last)| last - first + 1).sum::<u32>().max(1)
}

/// One more than the highest number of a CPU.
fn possible_range() -> usize {
    possible().iter().map(|&(_, last)| last as usize + 1).max().unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_cpus() {
        assert_eq!(parse_ranges("0-3,8,10-11"), [(0, 3), (8, 8), (10, 11)]);
        assert!(parse_ranges("").is_empty() && parse_ranges("3-1,x,-").is_empty());
    }
}
