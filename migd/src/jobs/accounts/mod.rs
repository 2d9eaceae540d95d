//! The account of each job: its start, CPU time, nodes and moves while it runs, and its status when it has ended.
//!
//! The daemon is not the parent of a job, and nothing traces a job at home. So memory comes from the look at `/proc` of
//! each second, and the status from [`exits`].

mod exits;
mod finished;

use self::finished::Finished;
use super::{Jobs, Process};
use crate::Daemon;
use crate::events::Events;
use crate::node::processes::Stat;
use crate::node::unix_ms;
use crate::node::users::{self, Caller};
use api::jobs::{DETACHED, JobInfo};
use api::{ApiError, ErrorKind, MigrationInfo, Response, error};
use checkpoint::inspect::tree;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::path::Path;
use std::sync::Arc;

/// The most jobs in one answer, and their most bytes of text. A client takes a line of 16 MiB.
const MAX_LISTED: usize = 20_000;
const MAX_LISTED_BYTES: usize = 2 << 20;
/// The most nodes that an account names.
const MAX_NODES: usize = 256;

/// The accounts of this home's jobs.
#[derive(Debug)]
pub struct Accounts {
    /// The accounts of jobs that run, by the job's number.
    open: BTreeMap<u64, Account>,
    finished: Finished,
    exits: exits::Watcher,
}

/// The account of one job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Account {
    info: JobInfo,
    /// The start time of the first process, which tells it from a later one with its PID.
    start_time: u64,
    /// The PIDs of the processes at the last look.
    living: HashSet<i32>,
    /// The last look that found a process of the job, Unix time in ms.
    alive_unix_ms: u64,
    /// The first look that found none, Unix time in ms.
    missed_unix_ms: Option<u64>,
    is_lost: bool,
    #[serde(skip)]
    exit: Arc<Mutex<exits::Exit>>,
    /// The wait status of the first process, as of the last look.
    wait_status: Option<i32>,
    /// The job is between two homes, so the end of its processes here need not be its own.
    is_passing: bool,
    /// An earlier daemon has begun that change, so only the processes tell its outcome.
    #[serde(skip)]
    is_unattended: bool,
    /// See [`api::JobSpec::scratch`].
    scratch: Option<u64>,
}

impl Account {
    fn exit(&self) -> exits::Exit {
        *self.exit.lock()
    }

    /// What changes only with an event.
    pub fn outline(&self) -> impl std::hash::Hash {
        (self.info.migrations, self.is_lost, self.wait_status, self.is_passing, self.info.user.clone())
    }

    /// Takes in the job's processes, as a look at `/proc` has shown them.
    fn look(&mut self, members: &[(&Process, &Stat)], now_ms: u64) {
        self.living = members.iter().map(|(_, stat)| stat.pid).collect();
        for (process, _) in members {
            if process.kept.uid == self.info.uid {
                self.info.user.clone_from(&process.user);
            }
            self.alive_unix_ms = now_ms;
        }
        let rss_bytes = members.iter().map(|(process, _)| process.memory.own_bytes()).sum();
        self.info.max_rss_bytes = self.info.max_rss_bytes.max(rss_bytes);
        if !self.living.contains(&self.info.pid) {
            self.wait_status = self.exit().wait_status().or(self.wait_status);
        }
    }

    /// Ends a change that no daemon attends, if it has left the job here.
    fn look_at_change(&mut self) {
        if self.is_unattended && checkpoint::cli::handover::runs_here(self.info.pid) {
            (self.is_unattended, self.is_passing) = (false, false);
        }
    }

    /// The job's row; `is_over`: it has no process any more.
    fn row(&self, is_over: bool) -> JobInfo {
        let mut info = JobInfo { state: "running".into(), ..self.info.clone() };
        if !is_over || self.is_passing {
            return info;
        }
        let exit = self.exit();
        let last = exit.moment().filter(|at| *at >= self.alive_unix_ms);
        info.ended_unix_ms = last.or(self.missed_unix_ms).unwrap_or_else(unix_ms);
        if let Some(status) = exit.wait_status().or(self.wait_status) {
            info.signal = Some(status & 0x7f).filter(|signal| *signal != 0);
            info.status = Some(info.signal.map_or((status >> 8) & 0xff, |signal| 128 + signal));
        }
        let state = match (info.signal, info.status) {
            _ if self.is_lost => "lost",
            (Some(_), _) => "killed",
            (None, Some(0)) => "done",
            (None, Some(_)) => "failed",
            (None, None) => "ended",
        };
        JobInfo { state: state.into(), ..info }
    }
}

impl Accounts {
    /// No open account yet; the finished ones are in the state directory.
    pub fn new(state_dir: &Path) -> Accounts {
        Accounts { open: BTreeMap::new(), finished: Finished::open(state_dir), exits: Default::default() }
    }

    /// Takes in the accounts that an earlier daemon has saved. The next looks close those whose jobs have ended since.
    pub fn restore(&mut self, saved: BTreeMap<u64, Account>, jobs: &Jobs) {
        for (number, mut account) in saved {
            let first = jobs.processes.get(&account.info.pid);
            if first.is_some_and(|first| first.kept.start_time == account.start_time) {
                (account.exit, account.is_unattended) =
                    (self.exits.watch(account.info.pid), account.is_passing);
                account.look_at_change();
            } else if account.is_passing {
                continue;
            }
            self.open.insert(number, account);
        }
    }

    /// Whether no account is open.
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub fn is_open(&self, number: u64) -> bool {
        self.open.contains_key(&number)
    }

    /// Whether a job is changing its home.
    pub fn is_passing(&self, number: u64) -> bool {
        self.open.get(&number).is_some_and(|account| account.is_passing)
    }

    pub fn set_passing(&mut self, number: u64, is_passing: bool) {
        self.open.entry(number).and_modify(|account| account.is_passing = is_passing);
    }

    /// Records that a job has left, and is not known to run anywhere.
    pub fn set_lost(&mut self, number: u64) {
        self.open.entry(number).and_modify(|account| account.is_lost = true);
    }

    /// Drops the account of a job that is another home's.
    pub fn forget(&mut self, number: u64) {
        self.open.remove(&number);
    }

    /// The account of a job that runs.
    pub fn so_far(&self, jobs: &Jobs, number: u64) -> Option<JobInfo> {
        Some(JobInfo { cpu_ms: jobs.cpu_ms_of(number)?, ..self.open.get(&number)?.row(false) })
    }

    /// Has the new account of a job that comes from another home go on with the one that it had there.
    pub fn go_on_with(&mut self, before: &JobInfo) {
        let Some(Account { info, is_passing, .. }) = self.open.get_mut(&before.id) else { return };
        let mut nodes = std::mem::take(&mut info.nodes);
        nodes.extend(before.nodes.iter().filter(|node| **node != info.home).take(MAX_NODES - 1).cloned());
        let (home, migrations) = (info.home.clone(), before.migrations + 1);
        *info = JobInfo { home, pid: info.pid, nodes, migrations, ..before.clone() };
        *is_passing = true;
    }

    /// The open accounts, to be saved.
    pub fn saved(&self) -> BTreeMap<u64, Account> {
        self.open.clone()
    }

    /// The first process of the job that has this one, if it lives.
    pub fn first_of_job(&self, jobs: &Jobs, pid: i32) -> Option<i32> {
        let account = self.open.get(&jobs.processes.get(&pid)?.kept.job)?;
        let first = jobs.processes.get(&account.info.pid)?;
        (first.kept.start_time == account.start_time).then_some(first.kept.pid)
    }

    /// Opens the account of a job that has this process.
    pub fn open(&mut self, jobs: &Jobs, events: &mut Events, pid: i32) {
        let Some((process, job)) = jobs.get(pid).zip(jobs.job_of(pid)) else { return };
        let link = |name: &str| {
            let target = std::fs::read_link(format!("/proc/{pid}/{name}")).unwrap_or_default();
            target.to_string_lossy().into_owned()
        };
        let info = JobInfo {
            id: job.number,
            job: job.label(),
            user: process.user.clone(),
            uid: job.uid,
            home: jobs.home.clone(),
            pid,
            started_unix_ms: unix_ms().saturating_sub(process.age_ms),
            nodes: vec![jobs.home.clone()],
            command: job.spec.command.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" "),
            cwd: link("cwd"),
            stdout: link("fd/1"),
            stderr: link("fd/2"),
            ..JobInfo::default()
        };
        let (start_time, exit) = (process.kept.start_time, self.exits.watch(pid));
        let account = Account { info, start_time, exit, scratch: job.spec.scratch, ..Account::default() };
        events.job_started(account.row(false));
        self.open.insert(job.number, account);
    }

    /// Takes in a look at `/proc` that [`Jobs::scanned`] has had, and closes the accounts of jobs that are over.
    /// Returns whether it has closed any.
    pub fn settle(&mut self, jobs: &Jobs, events: &mut Events, stats: &BTreeMap<i32, Stat>) -> bool {
        // An earlier daemon may have saved a job, and not its account.
        let without = jobs.processes.values().filter(|one| !self.open.contains_key(&one.kept.job));
        let without: BTreeMap<u64, i32> = without.rev().map(|one| (one.kept.job, one.kept.pid)).collect();
        without.into_values().for_each(|pid| self.open(jobs, events, pid));
        let mut members: HashMap<u64, Vec<(&Process, &Stat)>> = HashMap::new();
        for process in jobs.processes.values() {
            let stat = process.kept.find_in(stats);
            members.entry(process.kept.job).or_default().extend(stat.map(|stat| (process, stat)));
        }
        let now_ms = unix_ms();
        let Accounts { open, finished, exits } = self;
        let before = open.len();
        open.retain(|number, account| {
            let members = members.get(number);
            account.info.cpu_ms = jobs.cpu_ms_of(*number).unwrap_or(account.info.cpu_ms);
            account.look(members.map_or(&[], Vec::as_slice), now_ms);
            account.look_at_change();
            match (members, account.missed_unix_ms) {
                (Some(_), _) => account.missed_unix_ms = None,
                // The next look may show a child that the last process has left behind.
                (None, None) => account.missed_unix_ms = Some(now_ms),
                (None, Some(_)) if account.is_passing => return !account.is_unattended,
                (None, Some(_)) => {
                    let row = account.row(true);
                    // Another job may have gone on from a checkpoint of this one.
                    let scratch = account.scratch.unwrap_or(*number);
                    if !jobs
                        .jobs
                        .values()
                        .any(|job| job.number != *number && job.spec.scratch == Some(scratch))
                    {
                        super::scratch::close(scratch, &row);
                    }
                    finished.add(&row);
                    events.job_ended(row);
                    return false;
                }
            }
            true
        });
        exits.keep(|pid| jobs.knows(pid));
        open.len() < before
    }

    /// Closes the account of a job that ran when the machine stopped.
    pub fn close_as_lost(&mut self, account: Account) {
        let missed_unix_ms = Some(account.alive_unix_ms.max(account.info.started_unix_ms));
        self.finished.add(&Account { is_lost: true, missed_unix_ms, ..account }.row(true));
    }

    /// The highest number of a job that has ended.
    pub fn last_finished(&self) -> u64 {
        finished::read(&self.finished.folder)
            .map(|job| job.id)
            .filter(|id| !DETACHED.contains(id))
            .max()
            .unwrap_or(0)
    }

    /// Takes in a move that has ended, or the loss of a process.
    pub fn moved(&mut self, jobs: &Jobs, migration: &MigrationInfo) {
        let pid = migration.pid;
        let known = migration.pids.iter().chain([&pid]).find_map(|pid| jobs.processes.get(pid));
        // The process may have ended, and be forgotten.
        let began =
            || self.open.values().rfind(|account| account.info.pid == pid).map(|account| account.info.id);
        let number = known.map(|process| process.kept.job).or_else(began);
        let Some(account) = number.and_then(|number| self.open.get_mut(&number)) else { return };
        account.is_lost |= migration.phase == "lost";
        if migration.phase == "done" {
            let info = &mut account.info;
            info.migrations += 1;
            if !info.nodes.contains(&migration.to) && info.nodes.len() < MAX_NODES {
                info.nodes.push(migration.to.clone());
            }
        }
    }
}

/// A word as a shell would take it.
fn quoted(word: &str) -> String {
    let is_plain = !word.is_empty()
        && word.chars().all(|letter| letter.is_alphanumeric() || "-_./=:,+@%".contains(letter));
    if is_plain { word.into() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// The choice of jobs for a list, as [`api::Request::Jobs`] describes it.
#[derive(Debug)]
pub struct Choice {
    /// The earliest end, Unix time in ms. `None`: only jobs that run.
    pub since_ms: Option<u64>,
    /// Other users' jobs too.
    pub all: bool,
    /// The name or number of the jobs.
    pub job: Option<String>,
    /// The most jobs.
    pub last: usize,
}

/// Lists the jobs that have ended and those that run, as `caller` may see them.
pub async fn list(daemon: &Daemon, caller: Caller, choice: Choice) -> Result<Response, ApiError> {
    // The daemon may hear of an end a moment after the job's parent.
    let is_due = |account: &Account| {
        account.exit().unix_ms.is_none() && account.missed_unix_ms.is_none() && !tree::lives(account.info.pid)
    };
    if daemon.lock().accounts.open.values().any(is_due) {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let (mut open, folder) = {
        let state = daemon.lock();
        let row = |account: &Account| {
            // The end of a job with one process is known before the next look.
            let is_last =
                account.exit().unix_ms.is_some() && !account.living.iter().any(|pid| tree::lives(*pid));
            let row = account.row(is_last || account.missed_unix_ms.is_some());
            JobInfo { cpu_ms: state.jobs.cpu_ms_of(row.id).unwrap_or(row.cpu_ms), ..row }
        };
        (state.accounts.open.values().map(row).collect::<Vec<_>>(), state.accounts.finished.folder.clone())
    };
    open.sort_by_key(|job| job.ended_unix_ms.wrapping_sub(1));
    let listed = tokio::task::spawn_blocking(move || {
        // An account may have been closed since the lock was released.
        let known: HashSet<(u64, u64)> = open.iter().map(|job| (job.id, job.started_unix_ms)).collect();
        let closed = choice
            .since_ms
            .into_iter()
            .flat_map(|_| finished::read(&folder))
            .filter(|job| !known.contains(&(job.id, job.started_unix_ms)));
        choose(closed.chain(open), caller, &choice)
    });
    listed.await.map_err(|why| {
        error(ErrorKind::Failed, "the jobs could not be read", why.to_string(), "see the log of migd")
    })
}

fn choose(all: impl Iterator<Item = JobInfo>, caller: Caller, choice: &Choice) -> Response {
    let is_own = |job: &JobInfo| caller.is_root() || job.uid == caller.uid;
    let is_wanted = |job: &JobInfo| {
        (choice.all || is_own(job))
            && (job.ended_unix_ms == 0 || choice.since_ms.is_some_and(|since| job.ended_unix_ms >= since))
            && choice.job.as_ref().is_none_or(|name| *name == job.job || *name == job.id.to_string())
    };
    let size = |job: &JobInfo| job.command.len() + job.cwd.len() + job.stdout.len() + job.stderr.len();
    let (mut jobs, mut more, mut bytes) = (VecDeque::new(), 0, 0);
    for mut job in all.filter(is_wanted) {
        if !is_own(&job) {
            job.hide();
        }
        bytes += size(&job);
        jobs.push_back(job);
        while jobs.len() > choice.last.min(MAX_LISTED) || bytes > MAX_LISTED_BYTES {
            bytes -= jobs.pop_front().map_or(0, |job| size(&job));
            more += 1;
        }
    }
    // A short job may have ended before its user's name was looked up.
    let mut names = HashMap::new();
    for job in jobs.iter_mut().filter(|job| job.user == job.uid.to_string()) {
        job.user.clone_from(names.entry(job.uid).or_insert_with(|| users::user_name(job.uid)));
    }
    Response::Jobs { jobs: jobs.into(), more }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_told_as_by_a_shell() {
        let told = |wait_status| {
            let row = Account { wait_status, ..Account::default() }.row(true);
            format!("{} {:?} {:?}", row.state, row.status, row.signal)
        };
        assert_eq!(told(Some(0)), "done Some(0) None");
        assert_eq!(told(Some(3 << 8)), "failed Some(3) None");
        assert_eq!(told(Some(0x80 | 11)), "killed Some(139) Some(11)");
        assert_eq!(told(None), "ended None None");
    }
}
