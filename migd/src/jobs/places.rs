//! Where the processes of jobs run, and where they are bound.

use super::{Jobs, Process, Took};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

impl Jobs {
    pub fn is_home(&self, process: &Process) -> bool {
        process.place.node() == self.home
    }

    pub fn has_at_home(&self, pid: i32) -> bool {
        self.get(pid).is_some_and(|process| self.is_home(process))
    }

    /// The processes that run on other nodes.
    pub fn away(&self) -> impl Iterator<Item = &Process> {
        self.all().filter(|process| !self.is_home(process))
    }

    /// The processes that have come home within the last `time`.
    pub fn back_within(&self, time: Duration) -> impl Iterator<Item = &Process> {
        self.all().filter(move |one| {
            self.is_home(one) && one.place.moved_at().is_some_and(|at| at.elapsed() < time)
        })
    }

    /// Reserves a process and all that moves with it for the move or checkpoint `id`.
    pub fn claim(&mut self, pid: i32, id: u64) {
        for pid in self.moves_with(pid) {
            self.processes.entry(pid).and_modify(|process| process.place.claim(id));
        }
    }

    /// Names the node on which a job is about to start. `None`: it has started.
    pub fn bind(&mut self, number: u64, node: Option<String>) {
        self.jobs.entry(number).and_modify(|job| job.bound_for = node);
    }

    /// The memory that the jobs have declared, bytes, by the nodes where they run or are about to.
    pub fn declared_bytes(&self) -> BTreeMap<&str, u64> {
        let (mut declared, mut counted) = (BTreeMap::new(), BTreeSet::new());
        for process in self.all().filter(|one| checkpoint::inspect::tree::lives(one.kept.pid)) {
            let Some(job) = self.job(process.kept.job).filter(|job| counted.insert(job.number)) else {
                continue;
            };
            let node = job.bound_for.as_deref().unwrap_or(process.place.node());
            *declared.entry(node).or_default() += job.spec.mem_bytes.unwrap_or(0);
        }
        declared
    }

    /// Records that a process has arrived at `node`.
    pub fn arrived(&mut self, pid: i32, node: &str, took: Option<Took>, now: Instant) {
        if let Some(process) = self.get_mut(pid).filter(|process| process.place.node() != node) {
            process.arrived(node, took, now);
            self.changed = true;
        }
    }

    /// Records that processes have arrived at `node` together, as the subtree of `root`.
    pub fn arrived_together(
        &mut self,
        root: i32,
        pids: &[i32],
        node: &str,
        took: Option<Took>,
        now: Instant,
    ) {
        // A process of the subtree that is not in `pids` has ended, and the next look at `/proc` removes it. Until then it goes
        // along, as the next move would try to fetch it from its old node.
        for pid in self.together(root).into_iter().chain([root]).chain(pids.iter().copied()) {
            let moved = pids.is_empty() || pids.contains(&pid);
            if let Some(process) =
                self.processes.get_mut(&pid).filter(|one| moved || one.place.root() == Some(root))
            {
                process.place.join((node != self.home).then_some(root));
                self.arrived(pid, node, took.filter(|_| moved), now);
            }
        }
    }

    /// Records that a process runs away in the subtree of `root`. A new daemon is told of the last move, which does not name
    /// those that were born away since.
    pub fn runs_with(&mut self, pid: i32, root: i32, now: Instant) {
        if self.processes.get(&pid).is_some_and(|process| process.place.root().is_none())
            && let Some(other) = { self.subtree(root).next() }
        {
            self.arrived(pid, &String::from(other.place.node()), None, now);
            self.processes.entry(pid).and_modify(|process| process.place.join(Some(root)));
        }
    }
}
