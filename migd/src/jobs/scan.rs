//! Takes in a look at `/proc`: new descendants join their jobs, and processes that have ended leave.

use super::{Ended, Jobs, MAX_PROCESSES, Process, REMEMBER_ENDED};
use crate::node::processes::{self, Stat};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Instant;

impl Jobs {
    /// Takes in a look at `/proc`. New descendants join their parent's job, and processes that have ended are removed.
    /// Returns the PIDs that are new or have called exec: their command line and owner should be looked up.
    pub fn scanned(&mut self, stats: &BTreeMap<i32, Stat>, now: Instant) -> Vec<i32> {
        self.follow_new_deputies(stats);
        let before = self.processes.len();
        self.remove_ended(stats, now);
        let mut look = Vec::new();
        self.adopt_descendants(stats, &mut look);
        for process in self.processes.values_mut() {
            process.was_looked_for = true;
            let Some(stat) = process.kept.find_in(stats) else {
                continue;
            };
            process.parent = stat.parent;
            look.extend(process.program.seen_as(&stat.comm).then_some(stat.pid));
            // While a process is away, `/proc` tells of its deputy. The shepherd tells of the guest.
            if process.place.node() == self.home {
                process.memory.measured(stat.rss_bytes, stat.common_bytes);
                process.measured(stat.state, stat.cpu_ms, now);
            }
        }
        for parent in self.processes.values().map(|process| process.parent).collect::<Vec<_>>() {
            self.processes.entry(parent).and_modify(|parent| parent.program.note_child());
        }
        self.count_cpu_time(stats);
        let used: BTreeSet<u64> = self.processes.values().map(|p| p.kept.job).collect();
        self.jobs.retain(|number, _| used.contains(number));
        self.changed |= before != self.processes.len() || !look.is_empty();
        look
    }

    /// Removes the processes that have ended, and learns from them.
    fn remove_ended(&mut self, stats: &BTreeMap<i32, Stat>, now: Instant) {
        let has_ended = |one: &&Process| {
            // A child on its way home may be between its old task and its new one.
            let is_between =
                one.place.moving().is_some() && one.place.root().is_some_and(|root| root != one.kept.pid);
            // A look may be older than a process that it lacks, but not than one whose PID it shows with a later process.
            let is_replaced = stats.get(&one.kept.pid).is_some_and(|it| it.start_time > one.kept.start_time);
            !is_between && one.kept.find_in(stats).map_or(one.was_looked_for || is_replaced, Stat::has_ended)
        };
        let pids: Vec<i32> = self.all().filter(has_ended).map(|one| one.kept.pid).collect();
        self.ended.retain(|ended| now.saturating_duration_since(ended.at) < REMEMBER_ENDED);
        self.departed.clear();
        for child in pids.iter().filter_map(|pid| self.processes.remove(pid)).collect::<Vec<_>>() {
            let Process { kept, place, cpu, program, .. } = &child;
            if !child.started_on_host() {
                let origin = place.first_node().map(|node| (node.into(), child.least_age_ms()));
                let (node, demand) = (place.node().into(), child.demand.value());
                self.ended.push_back(Ended { at: now, node, origin, demand, left_ms: cpu.total_ms() });
            }
            if cpu.is_complete() {
                self.habits.remember(&program.work(kept.uid), cpu.total_ms());
                self.habits.stayed(&program.like(kept.uid));
            }
            if let Some(parent) = self.processes.get_mut(&child.parent) {
                if place.node() == self.home {
                    parent.children.ended(child.age_ms, cpu.here_ms() + child.children.total_ms);
                }
                parent.children.departed(child.whole_cpu_ms(), parent.age_ms);
            }
            if let Some(job) = self.jobs.get(&kept.job) {
                self.departed.insert(kept.pid, (child, job.clone()));
            }
        }
    }

    /// Keeps the history and the pin of children that have got another task on their way home ([`checkpoint::deputy::refork`]).
    fn follow_new_deputies(&mut self, stats: &BTreeMap<i32, Stat>) {
        let is_renewed = |process: &Process, stat: &Stat| {
            stat.start_time > process.kept.start_time
                && (process.place.root().is_some() || process.place.moved_at().is_some())
                && self.is_in_its_place(process, stats)
        };
        let renewed =
            self.all().filter_map(|one| stats.get(&one.kept.pid).filter(|stat| is_renewed(one, stat)));
        for stat in renewed.collect::<Vec<_>>() {
            self.processes.entry(stat.pid).and_modify(|process| process.kept.start_time = stat.start_time);
            self.changed = true;
        }
    }

    /// Whether the task with a process' PID descends from a living one of its job, by the same line of PIDs as before. A restore gives
    /// a whole family its old PIDs, below another parent.
    fn is_in_its_place(&self, process: &Process, stats: &BTreeMap<i32, Stat>) -> bool {
        let parent = |child: &&Process| {
            let stat = stats.get(&child.kept.pid).filter(|stat| stat.parent == child.parent)?;
            self.processes.get(&stat.parent).filter(|parent| parent.kept.job == child.kept.job)
        };
        let mut above = std::iter::successors(parent(&process), parent).take(super::lineage::MAX_DEPTH);
        above.any(|ancestor| ancestor.kept.find_in(stats).is_some())
    }

    /// Takes in descendants of jobs' processes that may have ended since, each paired with that
    /// ancestor. To be called before [`Jobs::scanned`], with the same look at `/proc`. Returns the PIDs that are new.
    pub fn inherit(&mut self, stats: &BTreeMap<i32, Stat>, descendants: &HashMap<i32, i32>) -> Vec<i32> {
        let mut adopt = |pid, ancestor| {
            stats.get(&pid).is_some_and(|stat| !stat.has_ended() && self.adopt(stat, ancestor))
        };
        descendants.iter().filter_map(|(&pid, &ancestor)| adopt(pid, ancestor).then_some(pid)).collect()
    }

    /// Adds a process to the job of `relative`, unless it is known or there are too many. Returns whether it was added.
    pub fn adopt(&mut self, stat: &Stat, relative: i32) -> bool {
        if self.processes.contains_key(&stat.pid) || self.processes.len() >= MAX_PROCESSES {
            return false;
        }
        if let Some((_, job)) = self.departed.get(&relative) {
            self.jobs.entry(job.number).or_insert_with(|| job.clone());
        }
        let known =
            self.processes.get(&relative).or(self.departed.get(&relative).map(|(process, _)| process));
        let Some(parent) = known else { return false };
        let (job, uid, locked) = (parent.kept.job, parent.kept.uid, parent.kept.locked);
        // A process that is away gets no new children at home. A child that is seen for the first time went
        // away with it.
        let away = parent.place.of_child();
        // A pin of the whole job is inherited, and one of the parent alone is not.
        let asked = self.jobs.get(&job).is_some_and(|job| job.spec.locked || job.spec.home);
        self.add(stat, uid, job, locked && asked, stat.comm.clone());
        if let (Some(process), Some(away)) = (self.processes.get_mut(&stat.pid), away) {
            process.place = away;
        }
        true
    }

    fn adopt_descendants(&mut self, stats: &BTreeMap<i32, Stat>, look: &mut Vec<i32>) {
        let mut children: HashMap<i32, Vec<&Stat>> = HashMap::new();
        for stat in stats.values().filter(|stat| !stat.has_ended()) {
            children.entry(stat.parent).or_default().push(stat);
        }
        let mut open: Vec<i32> = self.processes.keys().copied().collect();
        while let Some(pid) = open.pop() {
            for stat in children.get(&pid).into_iter().flatten() {
                if self.adopt(stat, pid) {
                    look.push(stat.pid);
                    open.push(stat.pid);
                }
            }
        }
    }

    /// The processes that a job at home has started before its first look. Without their counts, it could not leave before the
    /// second one.
    pub fn first_programs(&self, stats: &BTreeMap<i32, Stat>) -> Vec<i32> {
        let is_new = |process: &Process| process.age_ms == 0 && self.is_home(process);
        let is_of_new = |stat: &&Stat| {
            let mut above = processes::line_of(stat, stats);
            let nearest = above.find_map(|stat| self.processes.get(&stat.pid));
            nearest.is_some_and(|process| process.kept.pid != stat.pid && is_new(process))
        };
        let has_new = self.processes.values().any(is_new);
        stats.values().filter(|_| has_new).filter(is_of_new).map(|stat| stat.pid).collect()
    }
}
