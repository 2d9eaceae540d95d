//! Holds guests that are jobs of the batch queue to the CPUs that were reserved for them, by one control group a job.
//!
//! The groups lie beside those of the launcher's jobs. A guest stays in its group when the daemon restarts.

use checkpoint::inspect::tree;
use machine::scopes::Scope;
use setup::config::Config;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

const LIMITED: &str = "-limited";

/// The guests of one job of the queue.
#[derive(Debug)]
pub struct ReservedJob {
    pub quota: queue::CpuQuota,
    /// Its processes here. Their descendants belong to it too.
    pub pids: Vec<i32>,
}

/// The control groups of this node's reserved guests.
#[derive(Debug)]
pub struct Quotas {
    /// The folder of the groups, in the hierarchy that shares out CPU time.
    top: Option<PathBuf>,
    /// The end of `top`'s path in `/proc/PID/cgroup`.
    marker: String,
    /// The setting `guest_group`. In version 1 it may lie in another hierarchy, and then holds too.
    guest_group: Option<PathBuf>,
}

impl Quotas {
    pub fn new(config: &Config) -> Quotas {
        let name = format!("{}-guests", config.job_group);
        let mut parents = parent_groups(config.guest_group.as_ref()).into_iter();
        let root = machine::group_root("cpu").or_else(|| machine::group_root(""));
        let parent = parents.find(|parent| root.as_ref().is_some_and(|root| parent.starts_with(root)));
        let top = parent.map(|parent| parent.join(&name));
        Quotas { top, marker: format!("/{name}/"), guest_group: config.guest_group.clone() }
    }

    /// Whether a process is in one of the groups.
    pub fn holds(&self, pid: i32) -> bool {
        linux::proc::text(pid, "cgroup").is_ok_and(|groups| groups.contains(&self.marker))
    }

    /// Puts these jobs into their groups, and removes the groups that have no process left.
    pub fn apply(&self, jobs: &[ReservedJob]) -> io::Result<()> {
        let Some(top) = &self.top else { return Ok(()) };
        let placed = jobs
            .iter()
            .map(|job| self.place(top.join(job.quota.task.to_string()), job))
            .fold(Ok(()), Result::and);
        // The kernel refuses to remove a group that is in use.
        fs::read_dir(top).into_iter().flatten().flatten().for_each(|entry| _ = fs::remove_dir(entry.path()));
        let _ = fs::remove_dir(top);
        placed
    }

    fn place(&self, group: PathBuf, job: &ReservedJob) -> io::Result<()> {
        let mut seen = HashSet::new();
        // A process may fork while it is outside. One that is inside has its children there.
        loop {
            let all = job.pids.iter().flat_map(|pid| tree::descendants(*pid));
            let outside: Vec<i32> = all.filter(|pid| seen.insert(*pid) && !self.holds(*pid)).collect();
            if outside.is_empty() {
                return Ok(());
            }
            if Scope::JOBS.folder().is_some_and(|scope| group.starts_with(&scope) && !scope.is_dir()) {
                queue::enter_scope(&outside)?;
            }
            queue::make_cpu_group(&group, job.quota.cpus)?;
            self.guest_group.iter().chain([&group]).try_for_each(|group| enter(group, &outside))?;
        }
    }
}

/// The name of the group in which the shepherds make one for each guest that has limits of its own.
pub fn limited_group(config: &Config) -> String {
    format!("{}{LIMITED}", config.job_group)
}

/// The folder of [`limited_group`], if a process is below it in the hierarchy of `group`.
pub fn limited_top(pid: i32, group: &Path) -> Option<PathBuf> {
    let [mounts, groups] = [("self", "mountinfo"), (&pid.to_string(), "cgroup")]
        .map(|(pid, name)| linux::proc::text(pid, name).ok());
    let (mounts, groups) = (mounts?, groups.filter(|groups| groups.contains(LIMITED))?);
    let all =
        ["", "cpu", "memory", "pids"].map(|name| linux::control_groups::folders(&mounts, &groups, name));
    let same = all.into_iter().find(|folders| folders.last().is_some_and(|top| group.starts_with(top)))?;
    same.into_iter().find(|folder| folder.to_string_lossy().ends_with(LIMITED))
}

/// Puts processes into a control group, unless they are there already: each one that enters holds up all processes that
/// start or end meanwhile.
pub fn enter(group: &Path, pids: &[i32]) -> io::Result<()> {
    if pids.is_empty() {
        return Ok(());
    }
    if !group.is_dir() {
        // A group made anew would have no limits: its owner has to make it.
        let why = format!("{} is gone: make it again, with its limits", group.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    }
    let procs = group.join("cgroup.procs");
    let members = fs::read_to_string(&procs)?;
    let members: HashSet<&str> = members.lines().collect();
    // A guest with limits of its own keeps its group, in which the node's limits hold too.
    let is_outside =
        |pid: &&i32| !members.contains(pid.to_string().as_str()) && limited_top(**pid, group).is_none();
    for pid in pids.iter().filter(is_outside) {
        // A process that has just ended needs no place.
        if let Err(error) = fs::write(&procs, pid.to_string())
            && error.raw_os_error() != Some(nix::libc::ESRCH)
        {
            return Err(io::Error::new(
                error.kind(),
                format!("{} takes no process: {error}", group.display()),
            ));
        }
    }
    Ok(())
}

/// The control groups below which the queue makes its own, one in each hierarchy. In version 1, jobs have the limits that
/// guests have.
pub fn parent_groups(guest_group: Option<&PathBuf>) -> Vec<PathBuf> {
    let of_version_1 = |controller| {
        let chosen = guest_group
            .filter(|group| machine::group_root(controller).is_some_and(|root| group.starts_with(root)));
        chosen.cloned().or_else(|| machine::own_group(controller))
    };
    let mut groups: Vec<PathBuf> =
        ["cpu", "cpuacct", "memory"].into_iter().filter_map(of_version_1).collect();
    groups.sort();
    groups.dedup();
    // In version 2, a group that has processes cannot have limits below it.
    let beside = guest_group.and_then(|group| group.parent()).map(PathBuf::from);
    if groups.is_empty() {
        groups.extend(Scope::JOBS.folder().or(beside).or_else(|| machine::group_root("")));
    }
    groups
}

/// The controllers that the limits of the queue's jobs need, and that this node's control groups lack.
pub fn missing_controllers() -> Vec<&'static str> {
    let listed =
        machine::group_root("").and_then(|root| fs::read_to_string(root.join("cgroup.controllers")).ok());
    let is_there = |name: &str| {
        machine::group_root(name).is_some()
            || listed.as_ref().is_some_and(|all| all.split_whitespace().any(|one| one == name))
    };
    ["cpu", "memory"].into_iter().filter(|name| !is_there(name)).collect()
}
