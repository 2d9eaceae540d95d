//! The whole CPU time of a job, on all nodes and with all of its processes, as its parent's wait4(2) cannot tell it.
//!
//! Hosts report their part exactly. The part at home is the one of the last look at `/proc`, so up to a second of a
//! process that ends there is missing.

use super::Jobs;
use crate::node::processes::Stat;
use machine::cpu_limit::Elsewhere;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The CPU time of a job, ms.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CpuTime {
    /// Time on other nodes.
    away_ms: u64,
    /// Time at home of processes that have ended, and that no process of the job waits for.
    ended_ms: u64,
    /// By PID: the parent, and the time at home of the process and of the children that it has waited for.
    living: BTreeMap<i32, (i32, u64)>,
    /// The most that these have added up to. A deputy may end before it has waited for its child, whose time the kernel then drops.
    #[serde(default)]
    most_ms: u64,
}

impl CpuTime {
    /// The time on all nodes.
    pub fn whole_ms(&self) -> u64 {
        self.away_ms + self.at_home_ms()
    }

    fn at_home_ms(&self) -> u64 {
        self.most_ms.max(self.ended_ms + self.living.values().map(|&(_, ms)| ms).sum::<u64>())
    }

    /// Takes in the job's processes that live now, in the form of [`CpuTime::living`].
    fn looked(&mut self, living: BTreeMap<i32, (i32, u64)>) {
        self.most_ms = self.at_home_ms();
        // The kernel adds the time of a process to the parent that waits for it, and so on upwards.
        let is_counted = |pid: i32| {
            let upwards = std::iter::successors(Some(pid), |pid| Some(self.living.get(pid)?.0));
            upwards.take(self.living.len() + 1).any(|pid| living.contains_key(&pid))
        };
        let ended = self.living.iter().filter(|(pid, _)| !is_counted(**pid));
        self.ended_ms += ended.map(|(_, &(_, ms))| ms).sum::<u64>();
        self.living = living;
    }
}

impl Jobs {
    /// The time on all nodes of a job that runs, or that had ended at the last look.
    pub fn cpu_ms_of(&self, number: u64) -> Option<u64> {
        let ended = || self.departed.values().map(|(_, job)| job).find(|job| job.number == number);
        self.jobs.get(&number).or_else(ended).map(|job| job.cpu_time.whole_ms())
    }

    /// Adds time that the subtree of the process `pid` has used on its host.
    pub fn used_away(&mut self, pid: i32, cpu_ms: u64) {
        self.processes.entry(pid).and_modify(|process| process.cpu.used_away(cpu_ms));
        let mut members = self.processes.values();
        let member = members.find(|process| process.kept.pid == pid || process.place.root() == Some(pid));
        if let Some(job) = member.and_then(|process| self.jobs.get_mut(&process.kept.job)) {
            job.cpu_time.away_ms = job.cpu_time.away_ms.saturating_add(cpu_ms);
        }
    }

    /// Takes in what processes that have come home have used in other tasks.
    pub fn used_elsewhere(&mut self, times: Vec<(i32, Elsewhere)>) {
        self.unclaimed.extend(times);
    }

    /// Counts the time at home by a look at `/proc`, and applies `ulimit -t` to processes that have been away.
    pub(super) fn count_cpu_time(&mut self, stats: &BTreeMap<i32, Stat>) {
        let mut living = BTreeMap::<u64, BTreeMap<_, _>>::new();
        // A process that was born away may be shown only by the next look.
        self.unclaimed.retain(|pid, elsewhere| match self.processes.get_mut(pid) {
            Some(process) => {
                (process.kept.elsewhere, self.changed) = (*elsewhere, true);
                false
            }
            None => !stats.contains_key(pid) && checkpoint::inspect::tree::lives(*pid),
        });
        for (&pid, process) in &mut self.processes {
            let Some(stat) = process.kept.find_in(stats) else {
                continue;
            };
            living
                .entry(process.kept.job)
                .or_default()
                .insert(pid, (stat.parent, stat.cpu_ms + stat.children_ms));
            if process.place.node() == self.home && process.place.moving().is_none() {
                process.kept.elsewhere.enforce_limit(pid);
            }
        }
        for (number, job) in &mut self.jobs {
            job.cpu_time.looked(living.remove(number).unwrap_or_default());
            if job.cpu_time.living.is_empty()
                && !self.processes.values().any(|process| process.kept.job == *number)
            {
                let (cpu_ms, away_ms) = (job.cpu_time.whole_ms(), job.cpu_time.away_ms);
                tracing::info!(job = job.label(), cpu_ms, away_ms, "a job has ended");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_child_stays_if_nobody_has_waited_for_it() {
        let mut time = CpuTime::default();
        time.looked([(10, (1, 0)), (11, (10, 0)), (12, (11, 120))].into());
        time.looked([(10, (1, 0))].into());
        assert_eq!(time.whole_ms(), 120);
    }

    #[test]
    fn the_time_of_a_child_counts_once() {
        let mut time = CpuTime { away_ms: 5000, ..CpuTime::default() };
        time.looked([(10, (1, 100)), (11, (10, 200)), (12, (1, 30)), (13, (11, 500))].into());
        assert_eq!(time.whole_ms(), 5830);
        // 10 has waited for 11, and 11 for 13. The orphan has ended.
        time.looked([(10, (1, 900))].into());
        assert_eq!(time.whole_ms(), 5930);
        time.looked(BTreeMap::new());
        assert_eq!(time.whole_ms(), 5930);
    }
}
