//! Finds the limits of control groups that go with a subtree, and the reasons why they cannot.
//!
//! A host gives its guests a group with the same limits. That is exact only if nothing else counts against them at home.

use checkpoint::deputy::WITNESS_NAME;
use checkpoint::inspect::tree;
use linux::control_groups::{Limits, limited_folders};
use machine::scopes::Scope;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The control groups that belong to the node, and not to a job.
#[derive(Debug, Clone)]
pub struct NodeGroups {
    /// The setting `guest_group`.
    pub guests: Option<PathBuf>,
    /// The setting `job_group`.
    pub queue: String,
}

/// The groups of a process that have limits and are not the node's.
fn own_limits(pid: i32, node: &NodeGroups) -> Result<Vec<(PathBuf, Limits)>, String> {
    let mut found = Vec::new();
    for (folder, limits) in limited_folders(pid) {
        if node.guests.iter().chain(&Scope::JOBS.folder()).any(|ours| ours.starts_with(&folder)) {
            continue;
        }
        if folder.iter().any(|name| *name == *node.queue) {
            return Err(format!("that the queue has set for this node: {}", folder.display()));
        }
        found.push((folder, limits.map_err(|what| format!("that would not hold on another node: {what}"))?));
    }
    Ok(found)
}

/// The limits of these processes, which move together. An error says why they would not hold away.
pub fn of(pids: &[i32], node: &NodeGroups) -> Result<Limits, String> {
    let find = || {
        let mut seen = std::collections::HashSet::new();
        let is_new = |pid: &&i32| linux::proc::text(**pid, "cgroup").is_ok_and(|groups| seen.insert(groups));
        let mut each =
            pids.iter().filter(|pid| tree::lives(**pid)).filter(is_new).map(|&pid| own_limits(pid, node));
        let groups = each.next().unwrap_or(Ok(Vec::new()))?;
        for others in each {
            if others? != groups {
                return Err("that only some of its processes have".into());
            }
        }
        let mut all = Limits::default();
        for (folder, limits) in groups {
            if let Some(other) = members(&folder).into_iter().find(|&pid| is_stranger(pid, pids)) {
                let name = linux::proc::text(other, "comm").unwrap_or_default();
                let (name, folder) = (name.trim_end(), folder.display());
                return Err(format!(
                    "that it shares with process {other} ({name}), which would stay: {folder}"
                ));
            }
            all = all.and(limits);
        }
        Ok(all)
    };
    find().map_err(|why| format!("its control group has a limit {why}"))
}

/// Like [`of`], for processes that are about to leave home.
pub fn at_departure(pids: &[i32], node: &NodeGroups) -> Result<Limits, String> {
    let limits = of(pids, node)?;
    if !limits.has_memory() {
        return Ok(limits);
    }
    let groups = pids.first().and_then(|&pid| own_limits(pid, node).ok()).unwrap_or_default();
    let held =
        groups.iter().filter(|(_, limits)| limits.has_memory()).map(|(folder, _)| shared_bytes(folder));
    let what = match (held.max(), pids.iter().find_map(|&pid| written_in_memory(pid))) {
        (_, Some(file)) => format!("what it writes to {} in a tmpfs", file.display()),
        (Some(bytes @ 1..), _) => format!("its {} KiB of shared memory and files in a tmpfs", bytes >> 10),
        _ => return Ok(limits),
    };
    Err(format!("its control group has a limit of memory, against which a host would not count {what}"))
}

/// The processes of a group, and of the groups below it.
fn members(folder: &Path) -> Vec<i32> {
    let own = fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
    let below = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let below = below.filter(|path| path.is_dir()).flat_map(|path| members(&path));
    own.lines().filter_map(|line| line.parse().ok()).chain(below).collect()
}

/// Whether a process uses a group beside these. It may be a child that was born after they were listed.
fn is_stranger(pid: i32, family: &[i32]) -> bool {
    let mut line = std::iter::successors(Some(pid), |&pid| machine::process::parent(pid));
    // A witness is parked by a shepherd, and never runs.
    let is_witness = || {
        let tracer =
            linux::proc::status::Status::read(pid).ok().and_then(|status| status.decimal("TracerPid"));
        tracer.is_some_and(|tracer| tracer != 0 && machine::process::owner(tracer as i32) == Some(0))
            && linux::proc::read(pid, "cmdline").is_ok_and(|line| line.starts_with(WITNESS_NAME.as_bytes()))
    };
    // A process of another PID namespace is listed as 0.
    !line.any(|pid| family.contains(&pid)) && !is_witness() && (pid == 0 || tree::lives(pid))
}

fn shared_bytes(folder: &Path) -> u64 {
    let figures = fs::read_to_string(folder.join("memory.stat")).unwrap_or_default();
    let bytes = |line: &str| line.trim_start_matches("total_").strip_prefix("shmem ")?.parse().ok();
    figures.lines().filter_map(bytes).max().unwrap_or(0)
}

/// A file in a tmpfs that a process has open for writing. Its pages would be counted for home's shepherd.
fn written_in_memory(pid: i32) -> Option<PathBuf> {
    let links = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().map(|entry| entry.path());
    let mut written =
        links.filter(|link| link.symlink_metadata().is_ok_and(|own| own.permissions().mode() & 0o200 != 0));
    let in_memory = |link: &PathBuf| {
        link.is_file() && statfs(link).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC)
    };
    written.find(in_memory)?.read_link().ok()
}
