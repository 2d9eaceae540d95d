//! The jobs of this home and their processes: which process belongs to which job, where it runs, and what it may do.
//!
//! A process is known by its PID *and* its start time, so that a reused PID is never taken for it. This module only
//! keeps books: its callers hand in what `/proc` says.

pub mod accounts;
pub mod batch;
mod checkpoints;
mod cpu_time;
pub mod lineage;
pub mod lookup;
mod pins;
mod places;
pub mod process;
pub mod registry;
mod retreats;
mod scan;
pub mod scratch;
mod tree;

pub use process::{HomeCalls, Kept, Process, Took};
pub use tree::MoveLoad;

use crate::node::processes::Stat;
use api::{JobSpec, ProcessInfo};
use loadsched::Habits;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque, btree_map};
use std::time::{Duration, Instant};
use wire::control::Owner;

/// Time between two looks at `/proc` that the books take in, ms.
pub const LOOK_MS: u64 = 1000;
/// The most processes that are followed. Further ones do not count as a job's.
const MAX_PROCESSES: usize = 65_536;
/// How long a process that has ended is remembered.
const REMEMBER_ENDED: Duration = Duration::from_secs(45);

/// How long `mosps` shows a process that was lost.
const LIST_LOST: Duration = Duration::from_mins(1);

/// One job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Job {
    pub number: u64,
    /// The user's wishes for the job.
    pub spec: JobSpec,
    /// The owner's user id.
    pub uid: u32,
    /// The PID and the start time of its first process.
    #[serde(default)]
    pub first: (i32, u64),
    /// The CPU time that it has used on all nodes.
    #[serde(default)]
    pub cpu_time: cpu_time::CpuTime,
    /// The user with whose rights its checkpoints are written, or its image for another home.
    #[serde(default)]
    pub owner: Option<Owner>,
    /// The job has come home for a new connection, or a list of devices. From then on, it leaves with a filter that lets it have both away.
    #[serde(default)]
    pub is_client: bool,
    /// The CPUs that the batch queue has reserved for the job. A host holds it to them.
    #[serde(default)]
    pub quota: Option<queue::CpuQuota>,
    /// The job is spread, and has a checkpoint from which it can go on.
    #[serde(default)]
    pub is_saved: bool,
    /// A task takes the checkpoints of this spread job.
    #[serde(skip)]
    pub is_attended: bool,
    /// The programs that are placed at their start without `--spread`.
    #[serde(skip)]
    pub batch: batch::Batch,
    /// The node on which the job is about to start.
    #[serde(skip)]
    pub bound_for: Option<String>,
}

impl Job {
    /// Whether one shepherd takes the job's checkpoints wherever it runs, and has all of its processes for that.
    pub fn moves_whole(&self) -> bool {
        self.spec.checkpoints.is_some() && !self.spec.spread
    }

    /// The job's name in lists.
    pub fn label(&self) -> String {
        self.spec.name.clone().unwrap_or_else(|| self.number.to_string())
    }
}

/// A process that has ended. The load averages of its node still contain it.
#[derive(Debug, Clone)]
pub struct Ended {
    /// The time at which the process was found to have ended.
    pub at: Instant,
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
    /// The name of this node.
    home: String,
    /// The jobs, by number.
    jobs: BTreeMap<u64, Job>,
    /// The processes of all jobs, by PID.
    processes: BTreeMap<i32, Process>,
    /// Processes that have ended in the last seconds.
    ended: VecDeque<Ended>,
    /// Processes that were lost a moment ago, each with the time.
    lost: Vec<(Instant, ProcessInfo)>,
    next: u64,
    /// Processes that had ended at the last look at `/proc`. They may have left children that only the next look shows.
    departed: HashMap<i32, (Process, Job)>,
    /// CPU time that processes have used away, until the next look at `/proc`.
    unclaimed: HashMap<i32, machine::cpu_limit::Elsewhere>,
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

fn name_of(users: &HashMap<u32, String>, uid: u32) -> String {
    users.get(&uid).cloned().unwrap_or_else(|| uid.to_string())
}

impl Jobs {
    pub fn new(home: &str) -> Jobs {
        Jobs { home: home.into(), ..Jobs::default() }
    }

    pub fn get(&self, pid: i32) -> Option<&Process> {
        self.processes.get(&pid)
    }

    pub fn get_mut(&mut self, pid: i32) -> Option<&mut Process> {
        self.processes.get_mut(&pid)
    }

    pub fn has(&self, pid: i32) -> bool {
        self.processes.contains_key(&pid)
    }

    /// The processes of all jobs, in the order of their PIDs.
    pub fn all(&self) -> btree_map::Values<'_, i32, Process> {
        self.processes.values()
    }

    pub fn all_mut(&mut self) -> impl Iterator<Item = &mut Process> {
        self.processes.values_mut()
    }

    pub fn has_processes(&self) -> bool {
        !self.processes.is_empty()
    }

    pub fn job(&self, number: u64) -> Option<&Job> {
        self.jobs.get(&number)
    }

    pub fn job_of(&self, pid: i32) -> Option<&Job> {
        self.job(self.get(pid)?.kept.job)
    }

    pub fn all_jobs(&self) -> btree_map::Values<'_, u64, Job> {
        self.jobs.values()
    }

    /// The wishes of the job that has the subtree of `root`. The subtree's first process may have ended.
    pub fn spec_of(&self, root: i32) -> Option<&JobSpec> {
        let process = self.get(root).or_else(|| self.subtree(root).next())?;
        Some(&self.job(process.kept.job)?.spec)
    }

    /// The processes that have ended in the last seconds.
    pub fn ended(&self) -> impl Iterator<Item = &Ended> {
        self.ended.iter()
    }

    /// The processes that were lost in the last minute.
    pub fn lost(&self) -> impl Iterator<Item = &ProcessInfo> {
        self.lost.iter().filter(|(at, _)| at.elapsed() < LIST_LOST).map(|(_, process)| process)
    }

    /// Keeps a process in the lists for a while, as lost.
    pub fn list_as_lost(&mut self, pid: i32, why: &str) {
        self.lost.retain(|(at, _)| at.elapsed() < LIST_LOST);
        let Some(info) = self.get(pid).map(|process| self.info(process)) else { return };
        let (state, cantmove) = ("lost".into(), Some(why.into()));
        self.lost.push((Instant::now(), ProcessInfo { state, cpu_pct: 0.0, rss_bytes: 0, cantmove, ..info }));
    }

    /// Records that the first process of a new job is still `mosrun`. `owner` is the user who gets the job's checkpoints.
    pub fn await_program(&mut self, pid: i32, owner: Option<Owner>) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        process.is_starting = true;
        self.jobs.entry(process.kept.job).and_modify(|job| job.owner = owner);
    }

    /// Records that `mosrun` has executed the program. Returns the job's number.
    pub fn program_runs(&mut self, pid: i32) -> Option<u64> {
        let process = self.get_mut(pid)?;
        process.is_starting = false;
        Some(process.kept.job)
    }

    /// Notes the CPUs that the batch queue has reserved for the job of a process. Returns the job's number.
    pub fn set_quota(&mut self, pid: i32, quota: queue::CpuQuota) -> Option<u64> {
        let job = self.jobs.get_mut(&self.processes.get(&pid)?.kept.job)?;
        (job.quota, self.changed) = (Some(quota), true);
        Some(job.number)
    }

    /// Makes a new job, whose first process is this one. A process that belongs to a job already changes jobs. Returns
    /// the job's number.
    pub fn register(&mut self, stat: &Stat, uid: u32, spec: JobSpec) -> u64 {
        self.next += u64::from(spec.number.is_none());
        let number = spec.number.unwrap_or(self.next);
        let command = spec.command.join(" ");
        let locked = spec.locked || spec.home;
        self.jobs
            .insert(number, Job { number, spec, uid, first: (stat.pid, stat.start_time), ..Job::default() });
        self.add(stat, uid, number, locked, command);
        number
    }

    fn add(&mut self, stat: &Stat, uid: u32, job: u64, locked: bool, command: String) {
        let kept = Kept {
            pid: stat.pid,
            start_time: stat.start_time,
            job,
            uid,
            visited: vec![self.home.clone()],
            migrations: 0,
            locked,
            last_freeze_ms: None,
            last_move_ms: None,
            elsewhere: Default::default(),
            limits: Default::default(),
        };
        let mut process = Process::new(kept, &self.home, name_of(&self.users, uid), stat, command);
        process.program.expect(uid, &self.habits);
        self.processes.insert(stat.pid, process);
        self.changed = true;
    }

    /// Drops a job that is another home's, and whose processes here have ended.
    pub fn forget(&mut self, number: u64) {
        self.jobs.remove(&number);
        self.processes.retain(|_, process| process.kept.job != number);
        self.departed.retain(|_, (_, job)| job.number != number);
        self.changed = true;
    }

    /// Whether the name of this user has been looked up.
    pub fn has_name(&self, uid: u32) -> bool {
        self.users.contains_key(&uid)
    }

    /// User ids whose names are not known yet.
    pub fn nameless(&self) -> Vec<u32> {
        let uids = self.processes.values().map(|one| one.kept.uid).filter(|uid| !self.has_name(*uid));
        Vec::from_iter(BTreeSet::from_iter(uids))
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

    /// Whether there is no process of a job, not even one that has just ended.
    pub fn is_empty(&self) -> bool {
        self.processes.is_empty() && self.departed.is_empty()
    }

    /// Whether this process belongs to a job, or did until the last look.
    pub fn knows(&self, pid: i32) -> bool {
        self.processes.contains_key(&pid) || self.departed.contains_key(&pid)
    }

    /// Takes in the command line and owner of a process, freshly looked up.
    pub fn looked(&mut self, pid: i32, command: String, uid: Option<u32>) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        process.program.read_command(command);
        process.is_enclosed = migration::preflight::containers::encloses(process.parent, pid);
        if let Some(uid) = uid.filter(|uid| *uid != process.kept.uid) {
            (process.kept.uid, process.user) = (uid, name_of(&self.users, uid));
        }
        process.program.expect(process.kept.uid, &self.habits);
    }

    /// Records that a process gets only `rate` of a standard CPU away from home, and had more at home.
    pub fn lost_away(&mut self, pid: i32, rate: f64) {
        if let Some(process) = self.processes.get(&pid) {
            self.habits.lost_away(&process.program.like(process.kept.uid), rate);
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
    pub fn restore(&mut self, saved: Saved, stats: &BTreeMap<i32, Stat>) {
        self.next = self.next.max(saved.next);
        for kept in saved.processes.into_iter().take(MAX_PROCESSES) {
            let Some(stat) = kept.find_in(stats) else {
                continue;
            };
            let Some(job) = saved.jobs.iter().find(|job| job.number == kept.job) else { continue };
            self.jobs.insert(job.number, job.clone());
            let user = name_of(&self.users, kept.uid);
            self.processes
                .insert(kept.pid, Process::new(kept, &self.home, user, stat, job.spec.command.join(" ")));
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
        Some(self.job_of(pid)?.uid)
    }

    /// Describes a process for lists.
    pub fn info(&self, process: &Process) -> ProcessInfo {
        let state = match process.state {
            _ if process.place.is_cut_off() => "cut off",
            _ if process.place.moving().is_some() => "moving",
            'R' => "running",
            'T' => "stopped",
            // A deputy at home is traced by its shepherd. That says nothing of its guest.
            't' if self.is_home(process) => "traced",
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
            home: self.home.clone(),
            node: process.place.node().into(),
            state: state.into(),
            cpu_pct: (process.cpu.pct() * 10.0).round() / 10.0,
            rss_bytes: process.memory.rss_bytes(),
            migrations: process.kept.migrations,
            locked: process.kept.locked,
            cantmove: process.holds.blocker().map(String::from),
            last_freeze_ms: process.kept.last_freeze_ms,
            visited: process.kept.visited.clone(),
            command: process.program.command().into(),
        }
    }
}

#[cfg(test)]
mod tests;
