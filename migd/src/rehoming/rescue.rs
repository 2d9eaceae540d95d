//! Sees to the originals of a job whose `migckpt hand-over` has been killed. They may stand still, and the offer says what becomes of them.
//!
//! Each change has a record in `run_dir`, so that the next daemon can do the same. The command has the record as its standard output,
//! with a lock that thus lasts as long as any of its processes.

use super::migckpt;
use checkpoint::cli::handover::restorers;
use checkpoint::inspect::tree;
use linux::proc::status::{Stat, Status};
use migration::transfer::handover::take_back;
use serde::{Deserialize, Serialize};
use setup::config::Config;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use wire::control::Owner;

const FOLDER: &str = "rehoming";
/// How long a process may take to be rid of its tracer, or to end.
const END_LIMIT: Duration = Duration::from_secs(5);
/// How long the start of a daemon waits for the changes of the last one.
const START_LIMIT: Duration = Duration::from_secs(2);

/// A change of home that is under way.
#[derive(Serialize, Deserialize)]
pub struct Record {
    path: PathBuf,
    /// The job's first process, with its start time.
    first: (i32, Option<u64>),
    owner: Owner,
    /// The folder of the offer.
    folder: PathBuf,
}

fn start_time(pid: i32) -> Option<u64> {
    Stat::read(pid).ok()?.number(22)
}

fn wait_while(holds: impl Fn() -> bool) {
    let begun = Instant::now();
    while holds() && begun.elapsed() < END_LIMIT {
        std::thread::sleep(Duration::from_millis(1));
    }
}

impl Record {
    /// Returns the record, and its locked file for the command.
    pub fn write(
        config: &Config,
        first: i32,
        owner: &Owner,
        folder: &Path,
    ) -> Result<(Record, File), String> {
        let records = config.run_dir.join(FOLDER);
        let (path, first) =
            (records.join(format!("{:016x}", rand::random::<u64>())), (first, start_time(first)));
        let record = Record { path, first, owner: owner.clone(), folder: folder.into() };
        let write = || {
            fs::create_dir_all(&records)?;
            fs::write(&record.path, serde_json::to_vec(&record)?)?;
            File::open(&record.path).and_then(|file| file.lock().map(|()| file))
        };
        let file = write()
            .map_err(|error: io::Error| format!("{} cannot be written: {error}", records.display()))?;
        Ok((record, file))
    }

    pub fn remove(&self) {
        let _ = fs::remove_file(&self.path);
    }

    /// Waits for the end of the command, and does what it has left undone. Returns whether the offer is there as a taken one.
    pub async fn settle(self) -> bool {
        let (tell, told) = tokio::sync::oneshot::channel();
        // A blocking task of the runtime would hold up the daemon's end while a file server is silent.
        let _ = linux::threads::spawn("rescue", move || _ = tell.send(self.settle_now()));
        told.await.unwrap_or(true)
    }

    fn settle_now(self) -> bool {
        let _ = File::open(&self.path).and_then(|file| file.lock());
        let decide = || {
            let is_taken = take_back(&self.folder);
            // The new home may still have to look at an offer that it has taken.
            let _ = (!is_taken).then(|| fs::remove_dir_all(&self.folder));
            is_taken
        };
        let is_taken = loop {
            match self.owner.act(decide) {
                Ok(is_taken) => break is_taken,
                Err(_) => std::thread::sleep(Duration::from_secs(1)),
            }
        };
        let (first, started) = self.first;
        let all = if start_time(first) == started { tree::descendants(first) } else { Vec::new() };
        let originals = &all[restorers(first).count().min(all.len())..];
        if is_taken {
            originals.iter().rev().for_each(|pid| _ = linux::wait::kill(*pid, nix::libc::SIGKILL));
            wait_while(|| !all.is_empty() && tree::lives(first));
        } else if originals.iter().any(|pid| tree::lives(*pid)) {
            // A tracer closes its files a moment before it lets go (`do_exit`, kernel/exit.c).
            let tracer =
                |pid: &i32| Status::read(*pid).ok()?.decimal("TracerPid").filter(|tracer| *tracer != 0);
            let is_command =
                |tracer| linux::proc::text(tracer as i32, "comm").is_ok_and(|name| name == "migckpt\n");
            wait_while(|| originals.iter().filter_map(tracer).any(is_command));
            originals.first().inspect(|root| crate::addresses::recover(**root));
            match migckpt::command(&self.owner, &["hand-over", "--thaw", &first.to_string()]).output() {
                Ok(ran) if ran.status.success() => {}
                ran => {
                    let why = ran.map_or_else(
                        |error| error.to_string(),
                        |ran| String::from_utf8_lossy_owned(ran.stderr),
                    );
                    tracing::error!(pid = first, why, "it may stand still after a change of home has failed");
                    // The next daemon tries again.
                    return false;
                }
            }
        }
        self.remove();
        is_taken
    }
}

/// Settles the changes that an earlier daemon has begun.
pub async fn settle_all(config: &Config) {
    let mut tasks = Vec::new();
    for entry in fs::read_dir(config.run_dir.join(FOLDER)).into_iter().flatten().flatten() {
        match fs::read(entry.path()).ok().and_then(|text| serde_json::from_slice::<Record>(&text).ok()) {
            Some(record) => tasks.push(tokio::spawn(record.settle())),
            // No command is started before its record is whole.
            None => drop(fs::remove_file(entry.path())),
        }
    }
    let deadline = tokio::time::Instant::now() + START_LIMIT;
    for task in tasks {
        let _ = tokio::time::timeout_at(deadline, task).await;
    }
}
