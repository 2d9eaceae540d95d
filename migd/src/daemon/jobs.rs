//! The jobs of this home and their processes: which process belongs to which job, where it runs, and what it may do.
//!
//! A process is known by its PID *and* its start time, so that a reused PID is never taken for it. This module only
//! keeps books: its callers hand in what `/proc` says.

pub mod batch;
pub mod children;
mod cpu_time;
pub mod effort;
mod growth;
mod home_calls;
mod pins;
mod process;
mod retreats;

use super::processes::Stat;
use api::{JobSpec, ProcessInfo};
pub use home_calls::HomeCalls;
use loadsched::Habits;
pub use process::{Kept, Process, Took};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, Instant};

/// Time between two looks at `/proc` that the books take in, ms.
pub const LOOK_MS: u64 = 1000;
/// The most processes that are followed. Further ones do not count as a job's.
const MAX_PROCESSES: usize = 65_536;
/// The most nodes remembered in a process' itinerary.
const MAX_VISITED: usize = 256;
/// How long a process that has ended is remembered.
const REMEMBER_ENDED: Duration = Duration::from_secs(45);

/// One job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Job {
    /// The job's number.
    pub number: u64,
    /// The user's wishes for the job.
    pub spec: JobSpec,
    /// The owner's user id.
    pub uid: u32,
    /// The CPU time that it has used on all nodes.
    #[serde(default)]
    pub cpu_time: cpu_time::CpuTime,
    /// The user with whose rights its checkpoints are written.
    #[serde(default)]
    pub owner: Option<migration::messages::control::Owner>,
    /// The job has come home for a new connection, or a list of devices. From then on, it leaves with a filter that lets it have both away.
    #[serde(default)]
    pub is_client: bool,
    /// The programs that are placed at their start without `--spread`.
    #[serde(skip)]
    pub batch: batch::Batch,
    /// The node on which the job is about to start.
    #[serde(skip)]
    pub bound_for: Option<String>,
}

impl Job {
    /// The job's name in lists.
    pub fn label(&self) -> String {
        self.spec.name.clone().unwrap_or_else(|| self.number.to_string())
    }
}

/// The load that one move takes along.
#[derive(Debug, Clone, Copy, Default)]
pub struct Burden {
    /// Number of threads that want to run.
    pub demand: f64,
    /// CPU time used so far, ms of a standard CPU.
    pub cpu_ms: u64,
    /// Resident memory, bytes.
    pub rss_bytes: u64,
    /// Resident memory if each process had its own copy of common pages, bytes.
    pub apart_bytes: u64,
}

impl Burden {
    /// Corrects a sum over the processes, which has their common pages once for each.
    pub fn once(&self, sum: u64) -> u64 {
        if self.rss_bytes < self.apart_bytes { sum.min(self.rss_bytes) } else { sum }
    }
}

/// A process that has ended. The load averages of its node still contain it.
#[derive(Debug, Clone)]
pub struct Ended {
    /// The time at which the process was found to have ended.
    pub at: Instant,
    /// The node where it ran.
    pub node: String,
    /// The first node and the age, ms, of a process that has moved.
    pub origin: Option<(String, u64)>,
    /// Number of its threads that wanted to run.
    pub demand: f64,
    /// CPU time that it was expected to need still, ms.
    pub left_ms: u64,
}

/// All jobs of this home, with their processes.
#[derive(Debug, Default)]
pub struct Jobs {
    /// The jobs, by number.
    pub jobs: BTreeMap<u64, Job>,
    /// The processes of all jobs, by PID.
    pub processes: BTreeMap<i32, Process>,
    /// Processes that have ended in the last seconds.
    pub ended: VecDeque<Ended>,
    next: u64,
    /// Processes that had ended at the last look at `/proc`. They may have left children that only the next look shows.
    departed: HashMap<i32, (Process, Job)>,
    /// CPU time that processes have used away, until the next look at `/proc`.
    unclaimed: HashMap<i32, migration::cpu_limit::Elsewhere>,
    users: HashMap<u32, String>,
    changed: bool,
    /// The CPU time that earlier runs of commands have needed, and their losses away from home.
    habits: Habits,
    /// The [`Habits::count`] at the last save.
    saved_habits: u64,
}

/// The part of [`Jobs`] that is saved to disk.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Saved {
    /// The number of the last job.
    pub next: u64,
    pub jobs: Vec<Job>,
    pub processes: Vec<Kept>,
}

impl Jobs {
    /// Makes a new job, whose first process is this one. A process that belongs to a job already changes jobs. Returns
    /// the job's number.
    pub fn register(&mut self, home: &str, stat: &Stat, uid: u32, spec: JobSpec) -> u64 {
        self.next += 1;
        let number = self.next;
        let command = spec.command.join(" ");
        let locked = spec.locked || spec.home;
        self.jobs.insert(
            number,
            Job {
                number,
                spec,
                uid,
                cpu_time: Default::default(),
                owner: None,
                is_client: false,
                batch: Default::default(),
                bound_for: None,
            },
        );
        self.add(home, stat, uid, number, locked, command);
        number
    }

    fn add(&mut self, home: &str, stat: &Stat, uid: u32, job: u64, locked: bool, command: String) {
        let kept = Kept {
            pid: stat.pid,
            start_time: stat.start_time,
            job,
            uid,
            visited: vec![home.to_string()],
            migrations: 0,
            locked,
            last_freeze_ms: None,
            last_move_ms: None,
            elsewhere: Default::default(),
        };
        let user = self.user(uid);
        let mut process = Process::new(kept, home, user, stat, command);
        process.expect(&self.habits);
        self.processes.insert(stat.pid, process);
        self.changed = true;
    }

    fn user(&mut self, uid: u32) -> String {
        self.users.get(&uid).cloned().unwrap_or_else(|| uid.to_string())
    }

    /// Whether the name of this user has been looked up.
    pub fn has_name(&self, uid: u32) -> bool {
        self.users.contains_key(&uid)
    }

    /// User ids whose names are not known yet.
    pub fn nameless(&self) -> Vec<u32> {
        let mut uids: Vec<u32> = self.processes.values().map(|p| p.kept.uid).collect();
        uids.sort_unstable();
        uids.dedup();
        uids.retain(|uid| !self.users.contains_key(uid));
        uids
    }

    /// Takes in the names of users.
    pub fn name_users(&mut self, names: Vec<(u32, String)>) {
        self.users.extend(names);
        for process in self.processes.values_mut() {
            if let Some(name) = self.users.get(&process.kept.uid) {
                process.user.clone_from(name);
            }
        }
    }

    /// Takes in a look at `/proc`. New descendants join their parent's job, and processes that have ended are removed.
    /// Returns the PIDs that are new or have called exec: their command line and owner should be looked up.
    pub fn scanned(&mut self, home: &str, stats: &BTreeMap<i32, Stat>, now: Instant) -> Vec<i32> {
        self.follow_new_deputies(stats);
        let alive = |process: &Process| {
            let found = stats.get(&process.kept.pid);
            match found.filter(|stat| stat.start_time == process.kept.start_time) {
                // A child on its way home may be between its old task and its new one.
                _ if process.moving.is_some()
                    && process.with.is_some_and(|root| root != process.kept.pid) =>
                {
                    true
                }
                Some(stat) => !stat.has_ended(),
                None => !process.was_looked_for,
            }
        };
        let before = self.processes.len();
        self.ended.retain(|ended| now.saturating_duration_since(ended.at) < REMEMBER_ENDED);
        let ended = self.processes.values().filter(|process| !alive(process) && process.node == home);
        let ended: Vec<_> =
            ended.map(|one| (one.parent, one.age_ms, one.cpu_ms + one.children.total_ms)).collect();
        for (parent, age_ms, used_ms) in ended {
            if let Some(parent) = self.processes.get_mut(&parent) {
                parent.children.ended(age_ms, used_ms);
            }
        }
        for process in self.processes.values().filter(|process| !alive(process)) {
            let (demand, left_ms) = (process.demand.value(), process.total_cpu_ms);
            let origin = process.first_node.clone().map(|node| (node, process.least_age_ms()));
            if !process.is_native() {
                self.ended.push_back(Ended { at: now, node: process.node.clone(), origin, demand, left_ms });
            }
            if process.is_counted {
                self.habits.remember(&process.work(), process.total_cpu_ms);
                self.habits.stayed(&process.like());
            }
        }
        let gone = self.processes.values().filter(|process| !alive(process));
        let gone =
            gone.filter_map(|one| Some((one.kept.pid, (one.clone(), self.jobs.get(&one.kept.job)?.clone()))));
        self.departed = gone.collect();
        for (child, _) in self.departed.values() {
            if let Some(parent) = self.processes.get_mut(&child.parent) {
                parent.children.departed(child.whole_cpu_ms(), parent.age_ms);
            }
        }
        self.processes.retain(|_, process| alive(process));
        let mut look = Vec::new();
        self.adopt_descendants(home, stats, &mut look);
        for process in self.processes.values_mut() {
            process.was_looked_for = true;
            let found = stats.get(&process.kept.pid);
            let Some(stat) = found.filter(|stat| stat.start_time == process.kept.start_time) else {
                continue;
            };
            process.parent = stat.parent;
            if process.comm != stat.comm {
                process.comm.clone_from(&stat.comm);
                look.push(stat.pid);
                (process.was_parent, process.is_fed) = (false, false);
            } else if process.lacks_command {
                look.push(stat.pid);
            }
            // While a process is away, `/proc` tells of its deputy. The shepherd tells of the guest.
            if process.node == home {
                process.state = stat.state;
                (process.rss_bytes, process.common_bytes) = (stat.rss_bytes, stat.common_bytes);
                process.used(stat.cpu_ms, now);
            }
        }
        for parent in self.processes.values().map(|process| process.parent).collect::<Vec<_>>() {
            self.processes.entry(parent).and_modify(|parent| parent.was_parent = true);
        }
        self.count_cpu_time(home, stats);
        let used: std::collections::BTreeSet<u64> = self.processes.values().map(|p| p.kept.job).collect();
        self.jobs.retain(|number, _| used.contains(number));
        self.changed |= before != self.processes.len() || !look.is_empty();
        look
    }

    /// Keeps the history and the pin of children that have got another task on their way home ([`checkpoint::deputy::refork`]).
    fn follow_new_deputies(&mut self, stats: &BTreeMap<i32, Stat>) {
        let is_renewed = |process: &Process, stat: &Stat| {
            stat.start_time > process.kept.start_time
                && (process.with.is_some() || process.moved_at.is_some())
                && stat.parent == process.parent
                && self.processes.get(&stat.parent).is_some_and(|parent| parent.kept.job == process.kept.job)
        };
        let renewed: Vec<&Stat> = self
            .processes
            .iter()
            .filter_map(|(pid, one)| stats.get(pid).filter(|stat| is_renewed(one, stat)))
            .collect();
        for stat in renewed {
            self.processes.entry(stat.pid).and_modify(|process| process.kept.start_time = stat.start_time);
            self.changed = true;
        }
    }

    /// Whether there is no process of a job, not even one that has just ended.
    pub fn is_empty(&self) -> bool {
        self.processes.is_empty() && self.departed.is_empty()
    }

    /// Whether this process belongs to a job, or did until the last look.
    pub fn knows(&self, pid: i32) -> bool {
        self.processes.contains_key(&pid) || self.departed.contains_key(&pid)
    }

    /// Takes in descendants of jobs' processes that may have ended since. `heirs` has each descendant with that
    /// ancestor. To be called before [`Jobs::scanned`], with the same look at `/proc`. Returns the PIDs that are new.
    pub fn inherit(
        &mut self,
        home: &str,
        stats: &BTreeMap<i32, Stat>,
        heirs: &HashMap<i32, i32>,
    ) -> Vec<i32> {
        let mut look = Vec::new();
        for (child, ancestor) in heirs {
            let living = stats.get(child).filter(|stat| !stat.has_ended());
            if let Some(stat) = living
                && self.adopt(home, stat, *ancestor)
            {
                look.push(*child);
            }
        }
        look
    }

    /// Adds a process to the job of `relative`, unless it is known or there are too many. Returns whether it was added.
    pub fn adopt(&mut self, home: &str, stat: &Stat, relative: i32) -> bool {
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
        let (away, node) = (parent.with, parent.node.clone());
        // A pin of the whole job is inherited, and one of the parent alone is not.
        let asked = self.jobs.get(&job).is_some_and(|job| job.spec.locked || job.spec.home);
        self.add(home, stat, uid, job, locked && asked, stat.comm.clone());
        if let Some(process) = self.processes.get_mut(&stat.pid).filter(|_| away.is_some()) {
            (process.with, process.node) = (away, node);
        }
        true
    }

    fn adopt_descendants(&mut self, home: &str, stats: &BTreeMap<i32, Stat>, look: &mut Vec<i32>) {
        let mut children: HashMap<i32, Vec<&Stat>> = HashMap::new();
        for stat in stats.values().filter(|stat| !stat.has_ended()) {
            children.entry(stat.parent).or_default().push(stat);
        }
        let mut open: Vec<i32> = self.processes.keys().copied().collect();
        while let Some(pid) = open.pop() {
            for stat in children.get(&pid).into_iter().flatten() {
                if self.adopt(home, stat, pid) {
                    look.push(stat.pid);
                    open.push(stat.pid);
                }
            }
        }
    }

    /// Takes in the command line and owner of a process, freshly looked up.
    pub fn looked(&mut self, pid: i32, command: String, uid: Option<u32>) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        process.lacks_command = command.is_empty();
        if !command.is_empty() {
            process.command = command;
        }
        if let Some(uid) = uid
            && uid != process.kept.uid
        {
            process.kept.uid = uid;
            process.user = self.users.get(&uid).cloned().unwrap_or_else(|| uid.to_string());
        }
        process.expect(&self.habits);
    }

    /// Records that a process has arrived at `node`.
    pub fn arrived(&mut self, pid: i32, node: &str, took: Option<Took>, now: Instant) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        if process.node == node {
            return;
        }
        let from = std::mem::replace(&mut process.node, node.to_string());
        process.is_passing &= process.is_retreating;
        (process.moved_at, process.is_cut_off, process.is_retreating) = (Some(now), false, false);
        process.recount();
        if process.kept.visited.last().map(String::as_str) != Some(node)
            && process.kept.visited.len() < MAX_VISITED
        {
            process.kept.visited.push(node.to_string());
        }
        if let Some(took) = took {
            process.first_node.get_or_insert(from);
            process.kept.migrations += 1;
            process.kept.last_freeze_ms = Some(took.freeze_ms);
            process.kept.last_move_ms = Some(took.cost_ms);
        }
        self.changed = true;
    }

    /// Records that processes have arrived at `node` together, as the subtree of `root`.
    pub fn arrived_together(
        &mut self,
        home: &str,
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
            if let Some(process) = self.processes.get_mut(&pid).filter(|one| moved || one.with == Some(root))
            {
                process.with = (node != home).then_some(root);
                self.arrived(pid, node, took.filter(|_| moved), now);
            }
        }
    }

    /// Records that a process runs away in the subtree of `root`. A new daemon is told of the last move, which does not name
    /// those that were born away since.
    pub fn runs_with(&mut self, pid: i32, root: i32, now: Instant) {
        if self.processes.get(&pid).is_some_and(|process| process.with.is_none())
            && let Some(other) = self.processes.values().find(|other| other.with == Some(root))
        {
            self.arrived(pid, &other.node.clone(), None, now);
            self.processes.entry(pid).and_modify(|process| process.with = Some(root));
        }
    }

    /// The processes that are away as the subtree of `root`.
    pub fn together(&self, root: i32) -> Vec<i32> {
        self.processes.values().filter(|p| p.with == Some(root)).map(|p| p.kept.pid).collect()
    }

    /// The processes of `pids` that are to be moved for all of them to move. A process moves with its ancestor if that
    /// is in `pids` too, and on the same node.
    pub fn tops(&self, pids: &[i32]) -> Vec<i32> {
        let mut with: Vec<i32> = Vec::new();
        let is_top = |pid: i32| {
            let Some(process) = self.processes.get(&pid) else { return true };
            let mut above = process.parent;
            // The number of processes bounds the walk, whatever parents `/proc` has shown.
            for _ in 0..self.processes.len() {
                let Some(parent) = self.processes.get(&above) else { return true };
                if pids.contains(&above) && parent.node == process.node && parent.with == process.with {
                    return false;
                }
                above = parent.parent;
            }
            true
        };
        let mut tops: Vec<i32> = pids.iter().copied().filter(|&pid| is_top(pid)).collect();
        // A subtree that has lost its first process has several tops, which move together.
        tops.retain(|pid| {
            let Some(root) = self.processes.get(pid).and_then(|process| process.with) else { return true };
            let fresh = !with.contains(&root);
            with.push(root);
            fresh
        });
        tops
    }

    /// The descendants of `pid` that are on another node than it.
    pub fn scattered(&self, pid: i32) -> Vec<i32> {
        let Some(node) = self.processes.get(&pid).map(|process| &process.node) else { return Vec::new() };
        let mut family = self.family(pid);
        family.retain(|pid| self.processes.get(pid).is_some_and(|process| process.node != *node));
        family
    }

    /// The processes that move when `pid` does. Away from home, that is the subtree it went with. At home, it is the
    /// process with its descendants there.
    pub fn moves_with(&self, pid: i32) -> Vec<i32> {
        let Some(process) = self.processes.get(&pid) else { return Vec::new() };
        if let Some(root) = process.with {
            return self.together(root);
        }
        let mut family = self.family(pid);
        family.retain(|pid| self.processes.get(pid).is_some_and(|other| other.node == process.node));
        family
    }

    /// The load that a move of `pid` takes from one node to another.
    pub fn burden(&self, pid: i32) -> Option<Burden> {
        self.burden_of(pid, &self.moves_with(pid))
    }

    /// Like [`Jobs::burden`], for a caller that knows the `members` that move.
    pub fn burden_of(&self, pid: i32, members: &[i32]) -> Option<Burden> {
        let first = self.processes.get(&pid)?;
        let members = || members.iter().filter_map(|pid| self.processes.get(pid));
        // The average of the whole family has programs that nobody has looked at. The members' own ones show new workers at once,
        // as the node's load does.
        let whole = if first.with.is_some() { first.effort.demand() } else { first.whole_demand() };
        let demand = members().map(|process| process.demand.value()).sum::<f64>().max(whole);
        let cpu_ms = members().map(Process::whole_cpu_ms).fold(0, u64::saturating_add);
        // A worker that leaves its parent takes the common pages along.
        let is_parting = |one: &Process| one.with.is_none() && one.kept.pid == pid;
        let rss_bytes =
            members().map(|one| if is_parting(one) { one.rss_bytes } else { one.own_bytes() }).sum();
        let apart_bytes = members().map(|one| one.rss_bytes).sum();
        Some(Burden { demand, cpu_ms, rss_bytes, apart_bytes })
    }

    /// The processes that a job at `home` has started before its first look. Without their counts, it could not leave before the
    /// second one.
    pub fn first_programs(&self, home: &str, stats: &BTreeMap<i32, Stat>) -> Vec<i32> {
        let is_new = |process: &Process| process.age_ms == 0 && process.node == home;
        let is_of_new = |stat: &&Stat| {
            let mut above =
                std::iter::successors(Some(*stat), |stat| stats.get(&stat.parent)).take(stats.len());
            let nearest = above.find_map(|stat| self.processes.get(&stat.pid));
            nearest.is_some_and(|process| process.kept.pid != stat.pid && is_new(process))
        };
        let has_new = self.processes.values().any(is_new);
        stats.values().filter(|_| has_new).filter(is_of_new).map(|stat| stat.pid).collect()
    }

    /// Whether processes that move together have run for long enough to show what they do. The busiest of them
    /// speaks for all: a parent that only waits for its workers uses no CPU time.
    pub fn show_what_they_do(&self, members: &[i32]) -> bool {
        let members = members.iter().filter_map(|pid| self.processes.get(pid));
        let busiest = members.max_by(|one, other| one.cpu_pct.total_cmp(&other.cpu_pct));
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
        let mut above = self.processes.get(&pid).map(|process| process.parent);
        // The number of processes bounds the walk, whatever parents `/proc` has shown.
        for _ in 0..self.processes.len() {
            let Some(parent) = above.and_then(|pid| self.processes.get(&pid)) else { break };
            near.push(parent.kept.pid);
            above = Some(parent.parent);
        }
        let moving = |pid: &i32| Some((*pid, self.processes.get(pid)?.moving?));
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

    /// Records that a process gets only `rate` of a standard CPU away from home, and had more at home.
    pub fn lost_away(&mut self, pid: i32, rate: f64) {
        if let Some(process) = self.processes.get(&pid) {
            self.habits.lost_away(&process.like(), rate);
        }
    }

    /// Whether anything has changed since the last save.
    pub fn has_unsaved(&self) -> bool {
        self.changed
    }

    /// The state to save.
    pub fn saved(&mut self) -> Saved {
        self.changed = false;
        Saved {
            next: self.next,
            jobs: self.jobs.values().cloned().collect(),
            processes: self.processes.values().map(|p| p.kept.clone()).collect(),
        }
    }

    /// The habits of commands, to be saved, if there is anything new since the last time.
    pub fn take_learnt(&mut self) -> Option<Habits> {
        let before = std::mem::replace(&mut self.saved_habits, self.habits.count());
        (before != self.saved_habits).then(|| self.habits.clone())
    }

    /// Takes in the habits of commands that the last daemon has saved.
    pub fn learnt_before(&mut self, habits: Habits) {
        (self.saved_habits, self.habits) = (habits.count(), habits);
    }

    /// Takes in the saved jobs, as far as their processes still exist. The shepherds tell where these run.
    pub fn restore(&mut self, home: &str, saved: Saved, stats: &BTreeMap<i32, Stat>) {
        self.next = self.next.max(saved.next);
        for kept in saved.processes.into_iter().take(MAX_PROCESSES) {
            let Some(stat) = stats.get(&kept.pid).filter(|stat| stat.start_time == kept.start_time) else {
                continue;
            };
            let Some(job) = saved.jobs.iter().find(|job| job.number == kept.job) else { continue };
            self.jobs.insert(job.number, job.clone());
            let user = self.user(kept.uid);
            self.processes.insert(kept.pid, Process::new(kept, home, user, stat, job.spec.command.join(" ")));
        }
    }

    /// The PIDs of a job's processes. `job`: its name or number.
    pub fn members(&self, job: &str) -> Vec<i32> {
        let named = |number: &u64| {
            self.jobs.get(number).is_some_and(|found| found.label() == job || number.to_string() == job)
        };
        self.processes.values().filter(|p| named(&p.kept.job)).map(|p| p.kept.pid).collect()
    }

    /// [`Jobs::members`] as a user means them: of the user's own jobs of that name, if there are any.
    pub fn members_for(&self, job: &str, uid: u32) -> Vec<i32> {
        let (all, is_own) = (self.members(job), |pid: &i32| self.owner_of(*pid) == Some(uid));
        if all.iter().any(is_own) { all.into_iter().filter(is_own).collect() } else { all }
    }

    /// The user who has started a process' job.
    pub fn owner_of(&self, pid: i32) -> Option<u32> {
        Some(self.jobs.get(&self.processes.get(&pid)?.kept.job)?.uid)
    }

    /// Describes a process for lists.
    pub fn info(&self, home: &str, process: &Process) -> ProcessInfo {
        let state = match process.state {
            _ if process.is_cut_off => "cut off",
            _ if process.moving.is_some() => "moving",
            'R' => "running",
            'T' => "stopped",
            // A deputy at home is traced by its shepherd. That says nothing of its guest.
            't' if process.node == home => "traced",
            'D' => "waiting",
            'Z' => "ended",
            _ => "sleeping",
        };
        let job = self.jobs.get(&process.kept.job);
        ProcessInfo {
            pid: process.kept.pid,
            ppid: process.parent,
            job: job.map_or_else(String::new, Job::label),
            job_id: process.kept.job,
            user: process.user.clone(),
            uid: process.kept.uid,
            home: home.to_string(),
            node: process.node.clone(),
            state: state.into(),
            cpu_pct: (process.cpu_pct * 10.0).round() / 10.0,
            rss_bytes: process.rss_bytes,
            migrations: process.kept.migrations,
            locked: process.kept.locked,
            cantmove: process.cantmove.clone(),
            last_freeze_ms: process.kept.last_freeze_ms,
            visited: process.kept.visited.clone(),
            command: process.command.clone(),
        }
    }
}

#[cfg(test)]
mod tests;
