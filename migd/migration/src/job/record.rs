//! The record of where a process runs. Writing it is the commit.

use crate::error::MoveError;
use linux::namespaces::PidNamespace;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The node on which a process runs, and since which epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// PID at home.
    pub pid: i32,
    /// The epoch of the last commit.
    pub epoch: u64,
    /// The node on which the process runs since then.
    pub node: String,
    /// The process is on its way home. What is here is neither all of what the process was before it
    /// left, nor all of what it is on the host.
    #[serde(default)]
    pub refilling: bool,
    /// PIDs of the process and of the descendants that are with it. Some of them may have ended.
    #[serde(default)]
    pub pids: Vec<i32>,
    /// Why the process was lost, if no daemon was there to hear of it.
    #[serde(default)]
    pub lost: Option<String>,
}

fn folder(run_dir: &Path) -> PathBuf {
    run_dir.join("away")
}

/// The path at which a daemon with this runtime directory keeps the record of a process.
pub fn path(run_dir: &Path, pid: i32) -> PathBuf {
    folder(run_dir).join(format!("{pid}.json"))
}

/// The file of `resources::processes::new_pids`, in the runtime directory that has this record.
pub fn file_of_pids(record: &Path) -> PathBuf {
    record.parent().unwrap_or(record).with_file_name("reserved-pids")
}

/// Takes the processes that were lost while no daemon was there, and why. Each is given once.
pub fn take_lost(run_dir: &Path) -> Vec<(i32, String)> {
    let Ok(entries) = fs::read_dir(folder(run_dir)) else { return Vec::new() };
    let lost = |path: PathBuf| {
        let Record { pid, lost, .. } = read(&path)?;
        let why = lost?;
        remove(&path);
        Some((pid, why))
    };
    entries.flatten().filter_map(|entry| lost(entry.path())).collect()
}

/// Writes the record. When this returns, the move is committed.
///
/// The record outlives the shepherd, but need not outlive the machine: the processes end with it. So a move never waits
/// for a busy disk.
pub fn commit(path: &Path, record: &Record) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    let fresh = path.with_extension("new");
    fs::write(&fresh, serde_json::to_vec(record)?)?;
    fs::rename(&fresh, path)
}

/// The PIDs for a record: those of the deputies, and of the processes that are about to get one. A PID that is in use is a
/// stranger's, or a deputy's already.
/// Nobody knows the outer PIDs that processes of another namespace will get.
pub fn with_new(mut deputies: Vec<i32>, numbers: &PidNamespace, new: impl Iterator<Item = i32>) -> Vec<i32> {
    deputies.extend(new.filter(|pid| numbers.is_ours() && !Path::new(&format!("/proc/{pid}")).exists()));
    deputies
}

/// Names deputies in the record before they are made. The daemon ends them if the shepherd dies.
pub fn name(path: &Path, pids: Vec<i32>) -> io::Result<()> {
    let record = read(path).ok_or(io::ErrorKind::NotFound)?;
    commit(path, &Record { pids, ..record })
}

/// The record of a process, if it has one.
pub fn read(path: &Path) -> Option<Record> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Removes the record of a process that is home, or has ended.
pub fn remove(path: &Path) {
    let _ = fs::remove_file(path);
}

/// Checks whether the processes that are frozen with `root` are all here, and whole. A process with a record of
/// its own is away, or has just come home and still lacks a part of its memory. `record`: that of `root`.
pub fn check_others(record: &Path, root: i32, pids: &[i32]) -> Result<(), MoveError> {
    let of = |pid: i32| record.with_file_name(format!("{pid}.json"));
    match pids.iter().find(|&&pid| pid != root && of(pid).exists()) {
        Some(pid) => Err(MoveError::Failed(format!("process {pid} of its subtree is on a move of its own"))),
        None => Ok(()),
    }
}
