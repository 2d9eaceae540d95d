//! The control groups of runs, in version 1 or 2 (cgroups(7)). A group holds a run to its CPUs, counts its CPU time and its memory,
//! knows all of its processes, and keeps them from the GPUs of others.
//!
//! The kernel's limit on memory is only a [brake](super::memory).

use linux::control_groups::devices::{CharDevice, DeviceFilter, FilterError};
use machine::scopes::Scope;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The period of the limit on CPU time, µs.
const PERIOD_US: u64 = 100_000;

/// The CPUs and the brake of a group; 0 CPUs are no limit. `None`: it has no limits, as a process that moves must not.
pub type Limits = Option<(u32, u64)>;

/// Makes groups, and keeps those of short runs for the next ones: making one takes longer than such a run.
pub struct Groups {
    /// One in each hierarchy.
    tops: Vec<PathBuf>,
    made: Cell<u64>,
    idle: RefCell<Vec<Group>>,
}

/// The group of one run. It is removed when it is dropped.
pub struct Group {
    folders: Vec<PathBuf>,
    /// The files by which a process with one thread enters.
    pub entrances: Vec<File>,
    /// The file with its CPU time, and that time when the run began, µs.
    clock: (File, u64),
    limits: Cell<Limits>,
    devices: RefCell<DeviceFilter>,
}

fn members(folder: &Path) -> Vec<i32> {
    let list = fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
    // A process of another PID namespace is listed as 0.
    list.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0).collect()
}

/// Kills the processes of a group, and waits for their end.
async fn empty(folder: &Path) {
    let mut pause = Duration::from_millis(1);
    while let pids @ [_, ..] = &members(folder)[..] {
        pids.iter().for_each(|pid| _ = linux::wait::kill(*pid, libc::SIGKILL));
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(200));
    }
}

/// The number behind a word at the beginning of a line.
fn figure(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Puts processes into systemd's scope for jobs. They get a group of their own there: one that has processes can have no limits below it.
pub fn enter_scope(pids: &[i32]) -> io::Result<()> {
    let group = Scope::JOBS.start(pids)?.join("launcher");
    fs::create_dir_all(&group)?;
    pids.iter().try_for_each(|pid| fs::write(group.join("cgroup.procs"), pid.to_string()))
}

/// Makes a group below which others can have limits.
fn make_top(top: &Path) -> io::Result<()> {
    fs::create_dir_all(top)
        .map_err(|error| io::Error::other(format!("the control group {}: {error}", top.display())))?;
    for above in Vec::from_iter(top.ancestors()).iter().rev() {
        // Version 1 has no such files, and a controller may be missing.
        let file = above.join("cgroup.subtree_control");
        ["+cpu", "+memory"]
            .iter()
            .filter(|_| file.exists())
            .for_each(|controller| _ = fs::write(&file, controller));
    }
    Ok(())
}

/// Writes a file of a group, if its hierarchy has it. In version 1, a quota above that of the node's group is refused, and not needed.
fn set(folder: &Path, name: &str, value: &str) {
    let file = folder.join(name);
    if file.exists()
        && let Err(error) = fs::write(&file, value)
    {
        tracing::debug!(%error, file = %file.display(), value, "a limit is not set");
    }
}

/// Makes a control group whose processes get the time of so many CPUs, and the group above it. 0 CPUs are no limit.
pub fn make_cpu_group(folder: &Path, cpus: u32) -> io::Result<()> {
    folder.parent().map_or(Ok(()), make_top)?;
    fs::create_dir_all(folder)?;
    let quota = (u64::from(cpus) * PERIOD_US).to_string();
    ["cpu.cfs_quota_us", "cpu.max"].iter().filter(|_| cpus > 0).for_each(|name| set(folder, name, &quota));
    Ok(())
}

impl Groups {
    /// Makes the top groups. Runs that a killed launcher has left there are ended, as nobody could tell of their ends.
    pub async fn open(tops: Vec<PathBuf>) -> io::Result<Groups> {
        for top in &tops {
            make_top(top)?;
            for left in fs::read_dir(top)?.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()) {
                empty(&left).await;
                let _ = fs::remove_dir(&left);
            }
        }
        Ok(Groups { tops, made: Cell::new(0), idle: RefCell::default() })
    }

    /// A group without processes. It may still deny the devices that it denied to its last run.
    pub fn take(&self, limits: Limits) -> io::Result<Group> {
        let mut idle = self.idle.borrow_mut();
        let cpus = |limits: Limits| limits.map(|(cpus, _)| cpus);
        if let Some(at) = idle.iter().position(|group| cpus(group.limits.get()) == cpus(limits)) {
            idle[at].limit(limits);
            return Ok(idle.swap_remove(at));
        }
        let name = self.made.replace(self.made.get() + 1).to_string();
        let folders: Vec<PathBuf> = self.tops.iter().map(|top| top.join(&name)).collect();
        folders.iter().try_for_each(fs::create_dir_all)?;
        let either = |folder: &PathBuf, names: [&str; 2]| {
            names.map(|name| folder.join(name)).into_iter().find(|file| file.exists())
        };
        // Moving one thread takes no lock on all forks of the machine (`cgroup_procs_write_start` in kernel/cgroup/cgroup.c).
        let entrances = folders.iter().filter_map(|folder| either(folder, ["tasks", "cgroup.procs"]));
        let entrances =
            entrances.map(|file| File::options().write(true).open(file)).collect::<io::Result<_>>()?;
        let has_clock = |folder: &&PathBuf| either(folder, ["cpuacct.usage", "cgroup.controllers"]).is_some();
        let clock =
            folders.iter().find(has_clock).and_then(|folder| either(folder, ["cpuacct.usage", "cpu.stat"]));
        let clock = File::open(clock.ok_or_else(|| io::Error::other("no control group counts CPU time"))?)?;
        let devices = RefCell::new(DeviceFilter::of(&folders));
        let group = Group { folders, entrances, clock: (clock, 0), limits: Cell::new(None), devices };
        group.write("memory.oom_control", "1");
        group.limit(limits);
        Ok(group)
    }

    /// Keeps a group without processes, whose run has used so much CPU time, µs.
    pub fn keep(&self, mut group: Group, cpu_us: u64) {
        group.clock.1 += cpu_us;
        self.idle.borrow_mut().push(group);
    }

    /// Removes the groups that no run has.
    pub fn tidy(&self) {
        self.idle.take();
    }
}

impl Drop for Groups {
    fn drop(&mut self) {
        self.tidy();
        self.tops.iter().for_each(|top| _ = fs::remove_dir(top));
    }
}

impl Group {
    fn write(&self, name: &str, value: &str) {
        self.folders.iter().for_each(|folder| set(folder, name, value));
    }

    pub fn limit(&self, limits: Limits) {
        let figures =
            |limits: Limits| limits.map_or([0; 2], |(cpus, brake)| [u64::from(cpus) * PERIOD_US, brake]);
        let changes = figures(self.limits.replace(limits)).into_iter().zip(figures(limits));
        let names = [["cpu.cfs_quota_us", "cpu.max"], ["memory.limit_in_bytes", "memory.high"]];
        for ((_, figure), names) in changes.zip(names).filter(|((old, new), _)| old != new) {
            for (name, none) in names.into_iter().zip(["-1", "max"]) {
                self.write(name, &if figure == 0 { none.into() } else { figure.to_string() });
            }
        }
    }

    pub fn limits(&self) -> Limits {
        self.limits.get()
    }

    /// Whether its processes wait at the brake.
    pub fn is_braked(&self) -> bool {
        let Some((_, brake)) = self.limits.get() else { return false };
        let stat = self.read("memory.stat");
        let held: u64 = ["anon", "shmem", "kernel"].iter().filter_map(|name| figure(&stat, name)).sum();
        figure(&self.read("memory.oom_control"), "under_oom").map_or(held >= brake, |waiters| waiters > 0)
    }

    fn read(&self, name: &str) -> String {
        self.folders.iter().find_map(|folder| fs::read_to_string(folder.join(name)).ok()).unwrap_or_default()
    }

    /// Denies exactly these devices, also while the group has processes.
    pub fn deny_devices(&self, denied: &BTreeSet<CharDevice>) -> Result<(), FilterError> {
        self.devices.borrow_mut().deny(denied)
    }

    pub fn members(&self) -> Vec<i32> {
        members(&self.folders[0])
    }

    /// Kills all processes, and waits for their end.
    pub async fn empty(&self) {
        empty(&self.folders[0]).await;
    }

    /// The CPU time of the run, µs.
    pub fn cpu_us(&self) -> u64 {
        let mut buffer = [0; 64];
        let length = self.clock.0.read_at(&mut buffer, 0).unwrap_or(0);
        let text = String::from_utf8_lossy(&buffer[..length]);
        let of_version_1 = || text.trim().parse::<u64>().ok().map(|ns| ns / 1000);
        figure(&text, "usage_usec").or_else(of_version_1).unwrap_or(0).saturating_sub(self.clock.1)
    }

    /// The memory that no file on a disk backs, bytes.
    pub fn memory(&self) -> u64 {
        let text = self.read("memory.stat");
        ["rss", "anon", "shmem"].iter().filter_map(|name| figure(&text, name)).sum()
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // The next launcher removes what stays.
        self.folders.iter().for_each(|folder| _ = fs::remove_dir(folder));
    }
}
