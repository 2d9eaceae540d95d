//! The kinship of processes, and which of them move together.

use super::{Jobs, Process};
use std::collections::{BTreeMap, BTreeSet};

/// The load that one move takes along.
#[derive(Debug, Clone, Copy, Default)]
pub struct MoveLoad {
    /// Number of threads that want to run.
    pub demand: f64,
    /// CPU time used so far, ms of a standard CPU.
    pub cpu_ms: u64,
    pub rss_bytes: u64,
    /// Resident memory if each process had its own copy of common pages, bytes.
    pub apart_bytes: u64,
}

impl MoveLoad {
    /// Corrects a sum over the processes, which has their common pages once for each.
    pub fn once(&self, sum: u64) -> u64 {
        if self.rss_bytes < self.apart_bytes { sum.min(self.rss_bytes) } else { sum }
    }
}

impl Jobs {
    /// The processes that are away as the subtree of `root`.
    pub fn subtree(&self, root: i32) -> impl Iterator<Item = &Process> {
        self.all().filter(move |one| one.place.root() == Some(root))
    }

    pub fn subtree_mut(&mut self, root: i32) -> impl Iterator<Item = &mut Process> {
        self.all_mut().filter(move |one| one.place.root() == Some(root))
    }

    /// The process whose place counts for `pid`. That is another one of its subtree if `pid` has ended away, or has stayed at home to
    /// keep the namespaces of a restored job.
    pub fn standing_for(&self, pid: i32) -> Option<&Process> {
        let own = self.get(pid);
        own.filter(|one| one.place.root().is_some()).or_else(|| self.subtree(pid).next()).or(own)
    }

    /// The PIDs of [`Jobs::subtree`].
    pub fn together(&self, root: i32) -> Vec<i32> {
        self.subtree(root).map(|one| one.kept.pid).collect()
    }

    /// All subtrees that are away, by their roots.
    pub fn subtrees(&self) -> BTreeMap<i32, Vec<&Process>> {
        let mut subtrees = BTreeMap::<_, Vec<_>>::new();
        for process in self.all() {
            process.place.root().inspect(|root| subtrees.entry(*root).or_default().push(process));
        }
        subtrees
    }

    /// The processes of `pids` that are to be moved for all of them to move. A process moves with its ancestor if that
    /// is in `pids` too, and on the same node.
    pub fn tops<'a>(&'a self, pids: &[i32]) -> Vec<i32> {
        let is_top = |pid: &i32| {
            let Some(process) = self.get(*pid) else { return true };
            let place = |one: &'a Process| (one.place.node(), one.place.root());
            !self
                .ancestors(process)
                .any(|above| pids.contains(&above.kept.pid) && place(above) == place(process))
        };
        // A subtree that has lost its first process has several tops, which move together.
        let mut roots = BTreeSet::new();
        let is_first =
            |pid: &i32| self.get(*pid).and_then(|one| one.place.root()).is_none_or(|root| roots.insert(root));
        pids.iter().copied().filter(is_top).filter(is_first).collect()
    }

    /// The living ancestors of a process, as far as they belong to jobs.
    fn ancestors(&self, process: &Process) -> impl Iterator<Item = &Process> {
        // The number of processes bounds the walk, whatever parents `/proc` has shown.
        std::iter::successors(self.get(process.parent), |one| self.get(one.parent)).take(self.processes.len())
    }

    /// The descendants of `pid` that are on another node than it.
    pub fn scattered(&self, pid: i32) -> Vec<i32> {
        let Some(node) = self.get(pid).map(|process| process.place.node()) else { return Vec::new() };
        let mut family = self.family(pid);
        family.retain(|pid| self.processes.get(pid).is_some_and(|process| process.place.node() != node));
        family
    }

    /// The processes that move when `pid` does. Away from home, that is the subtree it went with. At home, it is the
    /// process with its descendants there.
    pub fn moves_with(&self, pid: i32) -> Vec<i32> {
        let Some(process) = self.processes.get(&pid) else { return Vec::new() };
        if let Some(root) = process.place.root() {
            return self.together(root);
        }
        let mut family = self.family(pid);
        family.retain(|&pid| self.get(pid).is_some_and(|other| other.place.node() == process.place.node()));
        family
    }

    /// The load that a move of `pid` takes from one node to another.
    pub fn move_load(&self, pid: i32) -> Option<MoveLoad> {
        self.move_load_of(pid, &self.moves_with(pid))
    }

    /// Like [`Jobs::move_load`], for a caller that knows the `members` that move.
    pub fn move_load_of(&self, pid: i32, members: &[i32]) -> Option<MoveLoad> {
        let first = self.processes.get(&pid)?;
        let members = || members.iter().filter_map(|pid| self.processes.get(pid));
        // The average of the whole family has programs that nobody has looked at. The members' own ones show new workers at once,
        // as the node's load does.
        let whole = if first.place.root().is_some() { first.effort.demand() } else { first.demand.whole() };
        let demand = members().map(|process| process.demand.value()).sum::<f64>().max(whole);
        let cpu_ms = members().map(Process::whole_cpu_ms).fold(0, u64::saturating_add);
        // A worker that leaves its parent takes the common pages along.
        let is_parting = |one: &Process| one.place.root().is_none() && one.kept.pid == pid;
        let rss_bytes = members()
            .map(|one| if is_parting(one) { one.memory.rss_bytes() } else { one.memory.own_bytes() })
            .sum();
        let apart_bytes = members().map(|one| one.memory.rss_bytes()).sum();
        Some(MoveLoad { demand, cpu_ms, rss_bytes, apart_bytes })
    }

    /// Whether processes that move together have run for long enough to show what they do. The busiest of them
    /// speaks for all: a parent that only waits for its workers uses no CPU time.
    pub fn show_what_they_do(&self, members: &[i32]) -> bool {
        let members = members.iter().filter_map(|pid| self.processes.get(pid));
        let busiest = members.max_by(|one, other| one.cpu.pct().total_cmp(&other.cpu.pct()));
        busiest.is_some_and(|process| process.home_calls.is_known())
    }

    /// Finds a process near `pid` that is on its way somewhere, and the number of that move: a descendant, an ancestor,
    /// or one that moves with it. The move `within` does not count.
    ///
    /// A subtree moves whole, and takes along the processes that have joined it. Two moves at a time would get hold of
    /// the same process, perhaps of one that has come home and still lacks a part of its memory.
    pub fn moving_near(&self, pid: i32, within: Option<u64>) -> Option<(i32, u64)> {
        let mut near = self.moves_with(pid);
        near.extend(self.family(pid));
        near.extend(self.get(pid).into_iter().flat_map(|one| self.ancestors(one)).map(|one| one.kept.pid));
        let moving = |pid: &i32| Some((*pid, self.processes.get(pid)?.place.moving()?));
        near.iter().filter_map(moving).find(|&(_, id)| Some(id) != within)
    }

    /// A process and its descendants that belong to jobs.
    pub fn family(&self, pid: i32) -> Vec<i32> {
        let (mut family, mut parents) = (vec![pid], vec![pid]);
        while !parents.is_empty() {
            // A circle of parents, which only a changing `/proc` can show, leads back to the first process.
            let is_child = |one: &&Process| one.kept.pid != pid && parents.binary_search(&one.parent).is_ok();
            parents = self.processes.values().filter(is_child).map(|one| one.kept.pid).collect();
            family.extend(&parents);
        }
        family
    }

    /// The processes of its job that are not in a process' [`Jobs::family`].
    pub fn relatives(&self, pid: i32) -> Vec<i32> {
        let (job, mut family) = (self.processes.get(&pid).map(|process| process.kept.job), self.family(pid));
        family.sort_unstable();
        let of_job = self.processes.values().filter(|one| Some(one.kept.job) == job).map(|one| one.kept.pid);
        of_job.filter(|other| family.binary_search(other).is_err()).collect()
    }

    /// A process and its ancestors, including ancestors that lived until the last look.
    pub fn line_of<'a>(&'a self, process: &'a Process) -> impl Iterator<Item = &'a Process> {
        let parent = |one: &&Process| {
            self.processes.get(&one.parent).or(self.departed.get(&one.parent).map(|(parent, _)| parent))
        };
        std::iter::successors(Some(process), parent).take(self.processes.len() + self.departed.len())
    }
}
