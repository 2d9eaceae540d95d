//! A node's share of the CPUs, and the list of its processes, by control groups.
//!
//! The share holds for the *work* of a node: logins, jobs and guests. Its daemon and shepherds are in a group beside
//! it. A slow real node runs those first. In a group whose share is used up, however, no process runs until the next
//! period: with the daemon in the same group, a move that takes 0.1 s on a busy node took up to 4.5 s.
//!
//! Version 1 (`cpu.cfs_quota_us`) and version 2 (`cpu.max`) are both in use, sometimes on one machine. The lab takes
//! the hierarchy that has the `cpu` controller. Without one, the nodes share the CPUs as they come, and the lab says
//! so. (Documentation/scheduler/sched-bwc.rst, Documentation/admin-guide/cgroup-v2.rst.)

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Length of one accounting period; the kernel's default.
const PERIOD_US: u64 = 100_000;
/// The weight of a daemon's group, where 100 is usual. It is that of the daemon's nice value, which counts within a group only.
const DAEMON_WEIGHT: u64 = 932;
/// Time that the kernel may take to let go of empty groups.
const REMOVE_PATIENCE: Duration = Duration::from_secs(5);

/// The control groups of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeGroups {
    /// Group of the daemon and the shepherds, without a limit.
    pub daemon: PathBuf,
    /// Group of everything else, held to the node's share.
    pub work: PathBuf,
}

impl NodeGroups {
    /// The groups of a node, inside the lab's group.
    pub fn of(lab_dir: &Path, node: &str) -> NodeGroups {
        let node = lab_dir.join(node);
        NodeGroups { daemon: node.join("daemon"), work: node.join("work") }
    }
}

/// The hierarchy that has the `cpu` controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CpuController {
    /// A version 1 hierarchy.
    V1(PathBuf),
    /// The version 2 hierarchy.
    V2(PathBuf),
}

impl CpuController {
    /// Finds the controller among the mounts of this process.
    pub fn find() -> Option<CpuController> {
        let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
        find_in(&mounts).filter(|controller| match controller {
            CpuController::V1(_) => true,
            CpuController::V2(root) => lists_cpu(&root.join("cgroup.controllers")),
        })
    }

    /// The path of the lab's group.
    pub fn lab_dir(&self, lab: &str) -> PathBuf {
        let (CpuController::V1(root) | CpuController::V2(root)) = self;
        root.join(format!("moslab-{lab}"))
    }

    /// Makes the lab's group, in which each node gets its own groups.
    pub fn make_lab(&self, lab: &str) -> Result<PathBuf> {
        let dir = self.lab_dir(lab);
        if let CpuController::V2(root) = self {
            delegate_cpu(root)?;
        }
        make(&dir)?;
        if let CpuController::V2(_) = self {
            delegate_cpu(&dir)?;
        }
        Ok(dir)
    }

    /// Makes a node's groups, with `cpus` CPUs' worth of time for its work.
    pub fn make_node(&self, lab: &str, node: &str, cpus: f64) -> Result<NodeGroups> {
        let lab = self.lab_dir(lab);
        make(&lab.join(node))?;
        if let CpuController::V2(_) = self {
            delegate_cpu(&lab.join(node))?;
        }
        let groups = NodeGroups::of(&lab, node);
        make(&groups.daemon)?;
        make(&groups.work)?;
        let quota_us = (cpus * PERIOD_US as f64).round().max(1000.0) as u64;
        match self {
            CpuController::V1(_) => {
                write(&groups.daemon.join("cpu.shares"), &(DAEMON_WEIGHT * 1024 / 100).to_string())?;
                write(&groups.work.join("cpu.cfs_period_us"), &PERIOD_US.to_string())?;
                write(&groups.work.join("cpu.cfs_quota_us"), &quota_us.to_string())?;
            }
            CpuController::V2(_) => {
                write(&groups.daemon.join("cpu.weight"), &DAEMON_WEIGHT.to_string())?;
                write(&groups.work.join("cpu.max"), &format!("{quota_us} {PERIOD_US}"))?;
            }
        }
        Ok(groups)
    }
}

fn find_in(mounts: &str) -> Option<CpuController> {
    let mut v2 = None;
    for line in mounts.lines() {
        let mut fields = line.split(' ').skip(1);
        let (Some(path), Some(kind), Some(options)) = (fields.next(), fields.next(), fields.next()) else {
            continue;
        };
        match kind {
            "cgroup" if options.split(',').any(|o| o == "cpu") => {
                return Some(CpuController::V1(PathBuf::from(path)));
            }
            "cgroup2" => v2 = Some(CpuController::V2(PathBuf::from(path))),
            _ => {}
        }
    }
    v2
}

fn delegate_cpu(dir: &Path) -> Result<()> {
    let file = dir.join("cgroup.subtree_control");
    if lists_cpu(&file) { Ok(()) } else { write(&file, "+cpu") }
}

fn lists_cpu(file: &Path) -> bool {
    fs::read_to_string(file).is_ok_and(|list| list.split_ascii_whitespace().any(|name| name == "cpu"))
}

fn make(dir: &Path) -> Result<()> {
    match fs::create_dir(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(error).with_context(|| format!("the control group {} cannot be made", dir.display()))
        }
        _ => Ok(()),
    }
}

fn write(file: &Path, value: &str) -> Result<()> {
    fs::write(file, value).with_context(|| format!("{value:?} cannot be written to {}", file.display()))
}

/// The name of the groups that a node makes for its batch jobs, in any hierarchy.
pub fn job_group(lab: &str, node: &str) -> String {
    format!("moslab-{lab}@{node}")
}

/// The groups of the batch jobs of a lab's nodes.
pub fn job_groups(lab: &str) -> Vec<PathBuf> {
    let is_labs = |dir: &PathBuf| {
        dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&job_group(lab, "")))
    };
    tree(Path::new("/sys/fs/cgroup")).into_iter().filter(is_labs).collect()
}

/// Moves the calling process into a group.
pub fn enter(dir: &Path) -> Result<()> {
    write(&dir.join("cgroup.procs"), "0")
}

/// All processes in a group and in the groups below it.
pub fn members(dir: &Path) -> Vec<i32> {
    let mut found = Vec::new();
    for dir in tree(dir) {
        let list = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        found.extend(list.lines().filter_map(|line| line.parse::<i32>().ok()));
    }
    found
}

/// Removes a group and those below it. Waits a moment until the last process is gone.
pub fn remove(dir: &Path) -> Result<()> {
    let until = Instant::now() + REMOVE_PATIENCE;
    for dir in tree(dir).iter().rev() {
        loop {
            match fs::remove_dir(dir) {
                Ok(()) => break,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => break,
                Err(error) if Instant::now() > until => {
                    return Err(error)
                        .with_context(|| format!("the control group {} cannot be removed", dir.display()));
                }
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        }
    }
    Ok(())
}

/// The group and all groups below it, parents first: the lab's, the nodes', and those that their daemons have made.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let mut all = vec![dir.to_path_buf()];
    let mut at = 0;
    while at < all.len() {
        let entries = fs::read_dir(&all[at]).into_iter().flatten().flatten();
        let folders = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        all.extend(folders.map(|entry| entry.path()).collect::<Vec<_>>());
        at += 1;
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_with_the_controller_wins_over_an_empty_version_2() {
        let mounts = "cgroup2 /sys/fs/cgroup/unified cgroup2 rw 0 0\n\
                      cgroup /sys/fs/cgroup/cpuset cgroup rw,cpuset 0 0\n\
                      cgroup /sys/fs/cgroup/cpu,cpuacct cgroup rw,cpu,cpuacct 0 0\n";
        assert_eq!(find_in(mounts), Some(CpuController::V1(PathBuf::from("/sys/fs/cgroup/cpu,cpuacct"))));
        assert_eq!(
            find_in("cgroup2 /sys/fs/cgroup cgroup2 rw 0 0\n"),
            Some(CpuController::V2(PathBuf::from("/sys/fs/cgroup")))
        );
        assert_eq!(find_in("proc /proc proc rw 0 0\n"), None);
    }
}
