//! Saves what the daemon remembers across its own restart, and across that of the machine.
//!
//! Each job has a file in the state directory, so a short job costs no writes of the others. A mark in the runtime directory does not
//! outlive the kernel that their PIDs belong to: without it, the jobs were lost.

use super::accounts::Account;
use super::{Job, Kept, Saved};
use crate::Daemon;
use crate::node::{self, processes};
use api::jobs::DETACHED;
use machine::files;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The folder of the jobs, and the mark with the number of the last one.
const RUNNING: &str = "running";
const MARK: &str = "last-job.json";
/// The file in the state directory with a number that no job has exceeded.
const NUMBERS: &str = "job-numbers.json";
/// So many numbers are set aside at once, before the last half of those before is used. A loss of power skips the rest of them.
const NUMBERS_AT_ONCE: u64 = 100;
/// The files in the runtime directory in which release 0.1 has all jobs, and all accounts.
const ALL_JOBS: &str = "jobs.json";
const ALL_ACCOUNTS: &str = "accounts.json";
/// The file in the state directory with the CPU time that commands have needed.
const HABITS: &str = "habits.json";
/// How often that file and the figures of all jobs are written. What was learnt since is lost if the daemon is killed.
const LEARNT_EVERY: Duration = Duration::from_mins(1);
/// How long changes are gathered, to be written together.
const GATHER: Duration = Duration::from_millis(20);

/// The file of one job. Its account stays open for a moment after its processes have ended.
#[derive(Default, Serialize, Deserialize)]
struct Record {
    job: Option<Job>,
    processes: Vec<Kept>,
    account: Option<Account>,
}

impl Record {
    /// A hash of all but the figures that grow each second.
    fn outline(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.job
            .as_ref()
            .map(|job| (job.is_client, job.quota, serde_json::to_vec(&job.spec).ok()))
            .hash(&mut hasher);
        self.processes
            .iter()
            .for_each(|one| (one.pid, one.start_time, one.uid, one.locked, &one.visited).hash(&mut hasher));
        self.account.as_ref().map(Account::outline).hash(&mut hasher);
        hasher.finish()
    }
}

/// What is on the disk, and the call to bring it up to date.
#[derive(Default)]
pub struct Registry {
    written: Mutex<Written>,
    changed: Notify,
}

impl Registry {
    /// Has the jobs saved in a moment.
    pub fn save_soon(&self) {
        self.changed.notify_one();
    }
}

#[derive(Default)]
struct Written {
    outlines: BTreeMap<u64, u64>,
    last: Option<u64>,
    set_aside: u64,
}

/// Saves soon after every change that is announced by [`Registry::save_soon`].
pub async fn run(daemon: Arc<Daemon>) {
    let mut learnt = Instant::now();
    loop {
        daemon.registry.changed.notified().await;
        tokio::time::sleep(GATHER).await;
        let with_figures = learnt.elapsed() >= LEARNT_EVERY;
        if with_figures {
            learnt = Instant::now();
        }
        save_now(&daemon, with_figures).await;
    }
}

/// Like [`save`], for a task.
pub async fn save_now(daemon: &Arc<Daemon>, with_figures: bool) {
    let daemon = Arc::clone(daemon);
    if let Err(error) = tokio::task::spawn_blocking(move || save(&daemon, with_figures)).await {
        tracing::error!(%error, "saving the jobs has failed");
    }
}

/// Takes in what an earlier daemon has saved.
pub fn restore(daemon: &Daemon) {
    let (state_dir, run_dir) = (&daemon.config.state_dir, &daemon.config.run_dir);
    if let Some(habits) = node::load(&state_dir.join(HABITS)) {
        daemon.lock().jobs.learnt_before(habits);
    }
    let last: Option<u64> = node::load(&run_dir.join(MARK));
    let mut saved: Saved = node::load(&run_dir.join(ALL_JOBS)).unwrap_or_default();
    let mut accounts: BTreeMap<u64, Account> = node::load(&run_dir.join(ALL_ACCOUNTS)).unwrap_or_default();
    let numbers =
        || node::load(&state_dir.join(NUMBERS)).unwrap_or_else(|| daemon.lock().accounts.last_finished());
    saved.next = saved.next.max(last.unwrap_or_else(numbers));
    for path in
        fs::read_dir(state_dir.join(RUNNING)).into_iter().flatten().flatten().map(|entry| entry.path())
    {
        let Some(number) = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok()) else {
            continue;
        };
        let Record { job, processes, account } = node::load(&path).unwrap_or_default();
        daemon.registry.written.lock().outlines.insert(number, 0);
        if !DETACHED.contains(&number) {
            saved.next = saved.next.max(number);
        }
        if last.is_some() {
            saved.jobs.extend(job);
            saved.processes.extend(processes);
            accounts.extend(account.map(|account| (number, account)));
        } else if let Some(account) = account {
            daemon.lock().accounts.close_as_lost(account);
        }
    }
    match processes::scan(daemon.units) {
        Ok(stats) => daemon.lock().jobs.restore(saved, &stats),
        Err(error) => tracing::warn!(%error, "/proc cannot be read"),
    }
    // Command lines are not saved.
    let pids: Vec<i32> = daemon.lock().jobs.processes.keys().copied().collect();
    for pid in pids {
        let command = processes::command_line(pid);
        daemon.lock().jobs.looked(pid, command, None);
    }
    {
        let state = &mut *daemon.lock();
        state.accounts.restore(accounts, &state.jobs);
    }
    save(daemon, true);
    // They are mostly missing.
    [ALL_JOBS, ALL_ACCOUNTS].iter().for_each(|name| drop(fs::remove_file(run_dir.join(name))));
}

/// Saves the jobs that have changed. `with_figures`: also their figures, and what commands have needed.
fn save(daemon: &Daemon, with_figures: bool) {
    let (state_dir, written) = (&daemon.config.state_dir, &mut *daemon.registry.written.lock());
    let (Saved { next, jobs, processes }, accounts) = {
        let mut state = daemon.lock();
        (state.jobs.saved(), state.accounts.saved())
    };
    let mut records = BTreeMap::<u64, Record>::new();
    jobs.into_iter().for_each(|job| _ = records.entry(job.number).or_default().job.insert(job));
    processes.into_iter().for_each(|one| records.entry(one.job).or_default().processes.push(one));
    accounts
        .into_iter()
        .for_each(|(number, account)| records.entry(number).or_default().account = Some(account));
    if next + NUMBERS_AT_ONCE / 2 > written.set_aside {
        written.set_aside = next + NUMBERS_AT_ONCE;
        set_aside(daemon, written.set_aside);
    }
    let path = |number: u64| state_dir.join(RUNNING).join(format!("{number}.json"));
    // A write that fails says why.
    let _ = fs::create_dir_all(state_dir.join(RUNNING));
    for number in written.outlines.keys().filter(|number| !records.contains_key(number)) {
        let _ = fs::remove_file(path(*number));
    }
    written.outlines.retain(|number, _| records.contains_key(number));
    for (number, record) in records {
        if written.outlines.insert(number, record.outline()) != Some(record.outline()) || with_figures {
            node::store(&path(number), &record);
        }
    }
    if written.last.replace(next) != Some(next) {
        node::store(&daemon.config.run_dir.join(MARK), &next);
    }
    let learnt = with_figures.then(|| daemon.lock().jobs.take_learnt()).flatten();
    learnt.inspect(|learnt| node::store(&state_dir.join(HABITS), learnt));
}

/// Saves all at the daemon's end, and gives back the numbers that it has not used.
pub fn save_last(daemon: &Daemon) {
    save(daemon, true);
    let written = &mut *daemon.registry.written.lock();
    written.set_aside = written.last.unwrap_or(0);
    set_aside(daemon, written.set_aside);
}

fn set_aside(daemon: &Daemon, number: u64) {
    if let Err(error) = files::write_json_for_good(&daemon.config.state_dir.join(NUMBERS), &number) {
        tracing::warn!(%error, "numbers of jobs may be given again after a restart of the machine");
    }
}
