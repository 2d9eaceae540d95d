//! Saves what the daemon remembers across its own restart. The jobs are in the runtime directory, which does not
//! outlive the kernel that their PIDs belong to. The CPU time that commands have needed is in the state directory.

use super::{Daemon, processes};
use migration::files;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const FILE: &str = "jobs.json";
/// The file in the runtime directory with the accounts of these jobs.
const ACCOUNTS: &str = "accounts.json";
/// The file in the state directory with the CPU time that commands have needed.
const HABITS: &str = "habits.json";
/// How often that file is written. What was learnt since is lost if the daemon is killed.
const LEARNT_EVERY: Duration = Duration::from_secs(60);
/// How long changes are gathered, to be written together.
const GATHER: Duration = Duration::from_millis(20);

/// Saves soon after every change that is announced by [`Daemon::save_now`].
pub async fn run(daemon: Arc<Daemon>) {
    let mut learnt = Instant::now();
    loop {
        daemon.save_now.notified().await;
        tokio::time::sleep(GATHER).await;
        let daemon = Arc::clone(&daemon);
        let with_habits = learnt.elapsed() >= LEARNT_EVERY;
        if with_habits {
            learnt = Instant::now();
        }
        if let Err(error) = tokio::task::spawn_blocking(move || save(&daemon, with_habits)).await {
            tracing::error!(%error, "saving the jobs has failed");
        }
    }
}

/// Takes in what an earlier daemon has saved.
pub fn restore(daemon: &Daemon) {
    if let Some(habits) = read(&daemon.config.state_dir.join(HABITS)) {
        daemon.lock().jobs.learnt_before(habits);
    }
    let Some(saved) = read(&daemon.config.run_dir.join(FILE)) else { return };
    match processes::scan(daemon.units) {
        Ok(stats) => daemon.lock().jobs.restore(&daemon.config.name, saved, &stats),
        Err(error) => tracing::warn!(%error, "/proc cannot be read"),
    }
    // Command lines are not saved.
    let pids: Vec<i32> = daemon.lock().jobs.processes.keys().copied().collect();
    for pid in pids {
        let command = processes::command_line(pid);
        daemon.lock().jobs.looked(pid, command, None);
    }
    let accounts = read(&daemon.config.run_dir.join(ACCOUNTS)).unwrap_or_default();
    let state = &mut *daemon.lock();
    state.accounts.restore(accounts, &state.jobs);
}

/// Saves the jobs, and what commands have needed, if anything has changed.
pub fn save(daemon: &Daemon, with_habits: bool) {
    // Two threads that save at the same time would write the same new file.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _one = ONE_AT_A_TIME.lock();
    let saved = daemon.lock().jobs.take_unsaved();
    write(&daemon.config.run_dir.join(FILE), saved);
    let accounts = daemon.lock().accounts.open.clone();
    write(&daemon.config.run_dir.join(ACCOUNTS), Some(accounts));
    if with_habits {
        let learnt = daemon.lock().jobs.take_learnt();
        write(&daemon.config.state_dir.join(HABITS), learnt);
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let read = files::read_json(path);
    read.unwrap_or_else(|error| {
        tracing::warn!(%error, path = %path.display(), "what was saved is not readable, and is not used");
        None
    })
}

fn write<T: Serialize>(path: &Path, value: Option<T>) {
    if let Some(value) = value
        && let Err(error) = files::write_json(path, &value)
    {
        tracing::warn!(%error, path = %path.display(), "it could not be saved, and is lost if the daemon restarts");
    }
}
