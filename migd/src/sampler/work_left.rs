//! Estimates the CPU time that the work on this node still needs: as much as it has used so far.
//!
//! The programs of a script or a build are always about to end, and others take their place. So a family counts with all that it
//! has used, which is also what the policy takes off the sum when it judges that family.

use super::Seen;
use crate::jobs::process::children::LONG_MS;
use crate::node::processes::{self, Stat};
use std::collections::{BTreeMap, HashMap, HashSet};

/// The least CPU time that a running process is expected to need still, even if it has just begun, ms. The policy has
/// the same value.
const LEAST_MS: f64 = 1000.0;
/// A process or a family with fewer runnable threads runs now and then, and needs no CPU of its own.
const BUSY: f64 = 0.5;

/// The role and the past CPU time of a job's process. Times are ms of a standard CPU.
#[derive(Clone, Copy)]
pub enum Known {
    /// The process is at home here, and has used this time on all nodes, with its children that have ended.
    AtHome(u64),
    /// The process is a guest, whose family had used this time before it came.
    Guest(u64),
    /// The process works elsewhere, and runs here only for its calls.
    Deputy,
}

/// One measurement of the node.
pub struct Look<'a> {
    pub stats: &'a BTreeMap<i32, Stat>,
    pub seen: &'a Seen,
    pub known: &'a HashMap<i32, Known>,
    /// The processes that have just come. The policy assumes that they are counted, whether they were seen running or not.
    pub arrived: HashSet<i32>,
    /// The speed of a CPU: 1 is the standard node's.
    pub speed: f64,
    /// The CPU time that one runnable thread has got since the last measurement, ms.
    pub thread_ms: f64,
}

/// The estimate, ms of a standard CPU.
#[derive(Debug, Default)]
pub struct WorkLeft {
    pub all_ms: f64,
    /// The most that one process or script needs.
    pub longest_ms: f64,
    /// The time that short programs outside of jobs have used since they last paused. Their parents cannot tell it: a user's shell
    /// has the time of days gone by.
    short_ones_ms: f64,
}

/// Processes that count together.
#[derive(Default)]
struct Group {
    threads: f64,
    used_ms: f64,
}

impl WorkLeft {
    /// Makes the estimate anew.
    pub fn see(&mut self, look: &Look<'_>) {
        (self.all_ms, self.longest_ms) = (0.0, 0.0);
        let mut families: HashMap<i32, Group> = HashMap::new();
        let mut short_ones = Group::default();
        for &pid in look.seen.runnable.keys().filter(|pid| !look.is_deputy(**pid)) {
            let (threads, own_ms) = (look.seen.mean(pid), look.stats.get(&pid).map_or(0, |stat| stat.cpu_ms));
            let alone = Group { threads: threads.min(1.0), used_ms: own_ms as f64 * look.speed };
            match look.first_of(look.seen.line_of(pid)) {
                Some(first) => families.entry(first).or_default().threads += threads,
                None if own_ms < LONG_MS => {
                    short_ones.threads += threads;
                    short_ones.used_ms += alone.threads * alone.used_ms.max(LEAST_MS);
                }
                None if threads >= BUSY => self.add(&alone),
                None => {}
            }
        }
        families.retain(|first, family| family.threads >= BUSY || look.arrived.contains(first));
        self.add_families(look, families);
        if short_ones.threads >= BUSY {
            self.short_ones_ms += short_ones.threads * look.thread_ms * look.speed;
            self.add(&Group { used_ms: short_ones.used_ms.max(self.short_ones_ms), ..short_ones });
        } else {
            // A build may wait for its disk at one look.
            self.short_ones_ms /= 2.0;
        }
    }

    /// Counts the busy families, which are given by their first processes.
    fn add_families(&mut self, look: &Look<'_>, mut families: HashMap<i32, Group>) {
        if families.is_empty() {
            return;
        }
        for stat in look.stats.values() {
            let first = look.first_of(processes::line_of(stat, look.stats).map(|stat| stat.pid));
            let Some(family) = first.and_then(|first| families.get_mut(&first)) else { continue };
            let here_ms = (stat.cpu_ms + stat.children_ms) as f64 * look.speed;
            let mut used_ms = match look.known.get(&stat.pid) {
                Some(Known::AtHome(ms)) => here_ms.max(*ms as f64),
                Some(Known::Guest(ms)) => here_ms + *ms as f64,
                Some(Known::Deputy) => continue,
                None => here_ms,
            };
            if look.seen.mean(stat.pid) >= BUSY {
                used_ms = used_ms.max(LEAST_MS);
                self.longest_ms = self.longest_ms.max(used_ms);
            }
            family.used_ms += used_ms;
        }
        // A family that has ended between two looks has no member left.
        families
            .iter()
            .filter(|(first, _)| look.stats.contains_key(first))
            .for_each(|(_, family)| self.add(family));
    }

    fn add(&mut self, group: &Group) {
        let used_ms = group.used_ms.max(LEAST_MS);
        self.all_ms += used_ms;
        self.longest_ms = self.longest_ms.max(used_ms / group.threads.max(1.0));
    }
}

impl Look<'_> {
    fn is_deputy(&self, pid: i32) -> bool {
        matches!(self.known.get(&pid), Some(Known::Deputy))
    }

    /// The first process of a job among a process and its ancestors.
    fn first_of(&self, line: impl Iterator<Item = i32>) -> Option<i32> {
        line.filter(|pid| self.known.contains_key(pid)).last()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes in a second in which four looks have found these children of shell 10. The shell has waited for an hour of
    /// others, and child 11 has used 20 s.
    fn see(work: &mut WorkLeft, running: &[(i32, usize)], known: &[(i32, Known)]) -> f64 {
        let shell = Stat { pid: 10, parent: 1, children_ms: 3_600_000, ..Stat::default() };
        let stats =
            &[(10, shell), (11, Stat { pid: 11, parent: 10, cpu_ms: 20_000, ..Stat::default() })].into();
        let parents = running.iter().map(|&(pid, _)| (pid, 10)).collect();
        let seen = &Seen { looks: 4, runnable: running.iter().copied().collect(), parents };
        let known = &known.iter().copied().collect();
        work.see(&Look { stats, seen, known, arrived: HashSet::new(), speed: 1.0, thread_ms: 1000.0 });
        work.all_ms
    }

    const SCRIPT: &[(i32, usize)] = &[(21, 1), (22, 1), (23, 1), (24, 1)];

    #[test]
    fn a_busy_job_counts_with_all_that_it_has_used() {
        let work = &mut WorkLeft::default();
        assert_eq!(see(work, SCRIPT, &[(10, Known::AtHome(4_000_000))]), 4_020_000.0);
        assert_eq!(see(work, SCRIPT, &[(10, Known::Guest(5000))]), 3_625_000.0);
        assert_eq!(see(work, SCRIPT, &[(10, Known::AtHome(0)), (11, Known::Deputy)]), 3_600_000.0);
        assert_eq!(see(work, &SCRIPT[..1], &[(10, Known::AtHome(0))]), 0.0, "it mostly sleeps");
        assert_eq!(see(work, &[(11, 4)], &[(11, Known::Deputy)]), 0.0);
    }

    #[test]
    fn a_script_outside_of_jobs_counts_with_what_it_has_used_since_its_last_pause() {
        let work = &mut WorkLeft::default();
        (1..=30).for_each(|second| assert_eq!(see(work, SCRIPT, &[]), f64::from(second * 1000)));
        (0..10).for_each(|_| assert_eq!(see(work, &[(11, 4)], &[]), 20_000.0, "a long program"));
        assert!(see(work, SCRIPT, &[]) < 1100.0);
    }
}
