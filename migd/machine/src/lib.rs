//! The resources of this node: CPUs, memory, speed, pressure.
//!
//! A node may be a container or a share of a machine, so limits of control groups count (both versions; see
//! cgroups(7)). A value that cannot be read counts as absent. Nothing here fails.

#![forbid(unsafe_code)]
pub mod common_pages;
pub mod core_files;
pub mod cpu_limit;
pub mod files;
pub mod intake;
pub mod priority;
pub mod process;
pub mod room;
pub mod scopes;
pub mod shared_folder;

use linux::control_groups::folders;
use linux::control_groups::memory::MemoryLimit;
pub use linux::control_groups::{group_path, group_root, own_group};
use linux::proc::status::Status;
use nix::sched::CpuSet;
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The standard node's speed.
pub const STANDARD_SPEED: u32 = 10_000;

/// Rounds of the calibration loop a standard node does in a microsecond.
const STANDARD_ROUNDS_PER_US: f64 = 250.0;

const SPEED_FILE: &str = "speed.json";

/// The resources that a node offers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Offer {
    /// CPUs; a share of one counts as that share.
    pub cpus: f64,
    pub mem_total_bytes: u64,
    pub mem_available_bytes: u64,
    pub swap_total_bytes: u64,
    pub swap_used_bytes: u64,
    /// CPU pressure: PSI `some avg10`, per cent; 0 too where the kernel does not tell.
    pub psi_cpu_pct: f64,
    /// Memory pressure, likewise.
    pub psi_memory_pct: f64,
    /// I/O pressure, likewise.
    pub psi_io_pct: f64,
}

/// The room in a machine or control group.
pub struct Headroom {
    /// Its memory, bytes.
    pub total: u64,
    /// Bytes that it still takes before the kernel kills, with swap.
    pub free: u64,
    /// This process is in it.
    pub is_ours: bool,
}

/// The control groups whose limits hold for this daemon, and the sizes that the settings give.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    cpu_groups: Vec<PathBuf>,
    memory_groups: Vec<PathBuf>,
    unified: Vec<PathBuf>,
    told_cpus: Option<f64>,
    told_mem: Option<u64>,
}

impl Machine {
    /// Finds the control groups with limits. `cpus` and `mem` override what is found.
    pub fn find(cpus: Option<f64>, mem: Option<u64>) -> Machine {
        Machine { told_cpus: cpus, told_mem: mem, ..Machine::of(None) }
    }

    /// Finds the control groups of another process, or of this one.
    pub fn of(pid: Option<i32>) -> Machine {
        let theirs = pid.and_then(|pid| linux::proc::text(pid, "cgroup").ok());
        let groups = theirs.or_else(|| linux::proc::text("self", "cgroup").ok()).unwrap_or_default();
        let mounts = linux::proc::text("self", "mountinfo").unwrap_or_default();
        let folders = |controller| folders(&mounts, &groups, controller);
        Machine {
            cpu_groups: folders("cpu"),
            memory_groups: folders("memory"),
            unified: folders(""),
            ..Machine::default()
        }
    }

    /// The room in the machine and in each limited group.
    pub fn headrooms(&self) -> Vec<Headroom> {
        let memory = Memory::read();
        let own = std::cell::LazyCell::new(|| Machine::of(None));
        let of_groups = self.memory_limits().map(|(folder, total, used)| {
            // Version 1 does not tell how much of this is caches of names and inodes. After a walk, nearly all is.
            let used = used.saturating_sub(number(folder, "memory.kmem.usage_in_bytes").unwrap_or(0));
            Headroom {
                total,
                free: total.saturating_sub(used) + memory.swap_free.min(swap_left(folder, total)),
                is_ours: own.unified.iter().chain(&own.memory_groups).any(|ours| ours == folder),
            }
        });
        let whole =
            Headroom { total: memory.total, free: memory.available + memory.swap_free, is_ours: true };
        of_groups.chain((memory.total > 0).then_some(whole)).collect()
    }

    /// The resources that are offered at this moment. `own_rss` are bytes that this node's processes use,
    /// which count against a share of memory that was told rather than found.
    /// `retained`: bytes in use that count as available.
    pub fn offer(&self, own_rss: u64, retained: u64) -> Offer {
        let memory = Memory::read();
        let (mut total, mut available) = self.within_limits(&memory);
        available = available.saturating_add(retained).min(total);
        if let Some(told) = self.told_mem {
            total = told;
            available = available.min(told.saturating_sub(own_rss.saturating_sub(retained)));
        }
        Offer {
            cpus: self.cpus(),
            mem_total_bytes: total,
            mem_available_bytes: available,
            swap_total_bytes: memory.swap_total,
            swap_used_bytes: memory.swap_total.saturating_sub(memory.swap_free),
            psi_cpu_pct: pressure("cpu"),
            psi_memory_pct: pressure("memory"),
            psi_io_pct: pressure("io"),
        }
    }

    /// The total and the available memory, bytes.
    pub fn memory(&self) -> (u64, u64) {
        self.within_limits(&Memory::read())
    }

    fn within_limits(&self, memory: &Memory) -> (u64, u64) {
        self.memory_limits().fold((memory.total, memory.available), |(total, available), (_, limit, used)| {
            (total.min(limit), available.min(limit.saturating_sub(used)))
        })
    }

    fn cpus(&self) -> f64 {
        if let Some(told) = self.told_cpus {
            return told;
        }
        let mut cpus = allowed_cpus();
        for folder in &self.unified {
            cpus = cpus.min(quota_v2(&read(folder, "cpu.max")).unwrap_or(cpus));
        }
        for folder in &self.cpu_groups {
            let (quota, period) = (read(folder, "cpu.cfs_quota_us"), read(folder, "cpu.cfs_period_us"));
            cpus = cpus.min(quota_v1(&quota, &period).unwrap_or(cpus));
        }
        cpus
    }

    /// Folder, limit and use of each control group whose memory limit holds for this daemon.
    fn memory_limits(&self) -> impl Iterator<Item = (&Path, u64, u64)> {
        self.unified.iter().chain(&self.memory_groups).filter_map(|folder| {
            let MemoryLimit { limit, used } = MemoryLimit::of(folder)?;
            Some((folder.as_path(), limit, used))
        })
    }
}

/// The most that a group with this limit of memory may still put into swap, bytes.
fn swap_left(folder: &Path, limit: u64) -> u64 {
    let told = |name| number(folder, name);
    if told("memory.swappiness") == Some(0) {
        return 0;
    }
    let v2 = || Some(told("memory.swap.max")?.saturating_sub(told("memory.swap.current")?));
    // The figures of version 1 are sums of memory and swap.
    let v1 = || {
        let used = told("memory.memsw.usage_in_bytes")?.saturating_sub(told("memory.usage_in_bytes")?);
        Some(told("memory.memsw.limit_in_bytes")?.saturating_sub(limit + used))
    };
    v2().or_else(v1).unwrap_or(u64::MAX)
}

fn number(folder: &Path, name: &str) -> Option<u64> {
    read(folder, name).trim().parse().ok()
}

/// The file whose line `oom_kill` counts kills for lack of memory among processes in these groups (the text of
/// `/proc/PID/cgroup`), and among as few others as possible.
pub fn count_of_kills(groups: &str) -> PathBuf {
    let mounts = linux::proc::text("self", "mountinfo").unwrap_or_default();
    let nearest = |(controller, name): (&str, &str)| {
        let folders = folders(&mounts, groups, controller);
        folders.iter().map(|folder| folder.join(name)).find(|file| file.exists())
    };
    let of_group = [("memory", "memory.oom_control"), ("", "memory.events")].into_iter().find_map(nearest);
    of_group.unwrap_or_else(|| "/proc/vmstat".into())
}

fn read(folder: &Path, name: &str) -> String {
    fs::read_to_string(folder.join(name)).unwrap_or_default()
}

fn quota_v2(text: &str) -> Option<f64> {
    let (quota, period) = text.trim().split_once(' ')?;
    quota_v1(quota, period)
}

fn quota_v1(quota: &str, period: &str) -> Option<f64> {
    let (quota, period): (f64, f64) = (quota.trim().parse().ok()?, period.trim().parse().ok()?);
    (quota > 0.0 && period > 0.0).then(|| quota / period)
}

/// The number of CPUs that this machine can ever have.
pub fn possible_cpus() -> usize {
    let list = fs::read_to_string("/sys/devices/system/cpu/possible").unwrap_or_default();
    let last = list.trim().rsplit([',', '-']).next().and_then(|last| last.parse::<usize>().ok());
    last.map_or(usize::MAX, |last| last + 1)
}

/// CPUs that this daemon may run on (affinity, cpusets). The library's own count would round a quota down.
fn allowed_cpus() -> f64 {
    let own = nix::sched::sched_getaffinity(nix::unistd::Pid::from_raw(0)).ok();
    let count = own.map(|set| (0..CpuSet::count()).filter(|cpu| set.is_set(*cpu).unwrap_or(false)).count());
    // The machine may have more CPUs than such a set has room for.
    let all = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    count.filter(|count| *count > 0).unwrap_or_else(all) as f64
}

/// Figures of `/proc/meminfo`, bytes.
#[derive(Debug, PartialEq)]
struct Memory {
    total: u64,
    available: u64,
    swap_total: u64,
    swap_free: u64,
}

impl Memory {
    fn read() -> Memory {
        Memory::parse(&fs::read_to_string("/proc/meminfo").unwrap_or_default())
    }

    fn parse(text: &str) -> Memory {
        let lines = Status::parse(text.as_bytes());
        let bytes = |name| lines.decimal(name).map_or(0, |kib| kib.saturating_mul(1024));
        Memory {
            total: bytes("MemTotal"),
            available: bytes("MemAvailable"),
            swap_total: bytes("SwapTotal"),
            swap_free: bytes("SwapFree"),
        }
    }
}

fn pressure(what: &str) -> f64 {
    let text = fs::read_to_string(format!("/proc/pressure/{what}")).unwrap_or_default();
    pressure_of(&text).unwrap_or(0.0)
}

fn pressure_of(text: &str) -> Option<f64> {
    let some = text.lines().find_map(|line| line.strip_prefix("some "))?;
    let number: f64 = some.split(' ').find_map(|field| field.strip_prefix("avg10="))?.parse().ok()?;
    number.is_finite().then_some(number)
}

#[derive(Serialize, Deserialize)]
struct SavedSpeed {
    speed: u32,
}

/// The node's speed. The first call measures it, which takes some 50 ms, and saves it.
pub fn speed(state_dir: &Path) -> u32 {
    if let Ok(Some(SavedSpeed { speed: speed @ 1.. })) = files::read_json(&state_dir.join(SPEED_FILE)) {
        return speed;
    }
    let speed = measure();
    save_speed(state_dir, speed);
    speed
}

/// Saves a speed for later starts.
pub fn save_speed(state_dir: &Path, speed: u32) {
    if let Err(error) = files::write_json(&state_dir.join(SPEED_FILE), &SavedSpeed { speed }) {
        tracing::warn!(%error, "the speed could not be saved");
    }
}

/// Measures the node's speed. The best of many short bursts counts, so that a busy machine looks no slower
/// than it is. The result is rounded to a tenth of the standard node, so that equal machines look equal.
fn measure() -> u32 {
    let mut best = 0.0f64;
    for _ in 0..25 {
        let (started, mut rounds, mut x) = (Instant::now(), 0u64, 1u64);
        while started.elapsed() < Duration::from_millis(2) {
            for _ in 0..1000 {
                x = std::hint::black_box(x.wrapping_mul(0x5851_f42d_4c95_7f2d).rotate_left(13) ^ 0x9e37);
            }
            rounds += 1000;
        }
        best = best.max(rounds as f64 / started.elapsed().as_micros().max(1) as f64);
    }
    let tenths = (best / STANDARD_ROUNDS_PER_US * 10.0).round().clamp(1.0, 1000.0);
    tenths as u32 * (STANDARD_SPEED / 10)
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux::control_groups::group_mount;

    #[test]
    fn a_group_has_the_swap_that_its_limits_leave() {
        let left = |files: &[(&str, &str)]| {
            let folder = tempfile::tempdir().expect("a folder");
            for (name, text) in files {
                fs::write(folder.path().join(format!("memory.{name}")), text).expect("written");
            }
            swap_left(folder.path(), 100)
        };
        assert_eq!(left(&[("swap.max", "max"), ("swap.current", "5")]), u64::MAX);
        assert_eq!(left(&[("swap.max", "20"), ("swap.current", "5")]), 15);
        assert_eq!(left(&[("swappiness", "0")]), 0);
        let both =
            [("memsw.limit_in_bytes", "150"), ("memsw.usage_in_bytes", "90"), ("usage_in_bytes", "80")];
        assert_eq!(left(&both), 40);
    }

    #[test]
    fn groups_of_both_versions_are_found() {
        let groups = "4:memory:/a/b\n3:cpu,cpuacct:/lab/node1\n0::/x\n";
        assert_eq!(group_path(groups, "cpu").as_deref(), Some("/lab/node1"));
        assert_eq!(group_path(groups, "").as_deref(), Some("/x"));
        assert_eq!(group_path("0::/x", "memory"), None);
        let mounts = "30 24 0:26 / /sys/fs/cgroup/cpu rw,nosuid shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
                      31 24 0:27 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw,nsdelegate\n";
        assert_eq!(group_mount(mounts, "cpu"), Some("/sys/fs/cgroup/cpu".into()));
        assert_eq!(group_mount(mounts, ""), Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(group_mount(mounts, "memory"), None);
    }

    #[test]
    fn limits_are_read() {
        assert_eq!(quota_v2("50000 100000\n"), Some(0.5));
        assert_eq!(quota_v2("max 100000\n"), None);
        assert_eq!(quota_v1("-1\n", "100000\n"), None);
        assert_eq!(
            Memory::parse("MemTotal:  2048 kB\nMemFree: 1 kB\nMemAvailable:   1024 kB\nSwapFree: 3 kB\n"),
            Memory { total: 2 << 20, available: 1 << 20, swap_total: 0, swap_free: 3 << 10 }
        );
        assert_eq!(pressure_of("some avg10=1.50 avg60=0.00 avg300=0.00 total=7\n"), Some(1.5));
        assert_eq!(pressure_of(""), None);
    }

    #[test]
    fn the_page_cache_of_a_group_is_free_memory() {
        let folder = tempfile::tempdir().expect("a folder");
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).expect("written");
        write("memory.max", "1073741824\n");
        write("memory.current", "1000000000\n");
        write(
            "memory.stat",
            "anon 100000000\nfile 890000000\nactive_file 300000000\ninactive_file 500000000\n",
        );
        let limits =
            |machine: &Machine| Vec::from_iter(machine.memory_limits().map(|(_, limit, used)| (limit, used)));
        let machine = Machine { unified: vec![folder.path().into()], ..Machine::default() };
        assert_eq!(limits(&machine), [(1 << 30, 200_000_000)]);
        let all = machine.offer(0, 0);
        assert!(all.mem_total_bytes <= 1 << 30 && all.mem_available_bytes > 0);
        // A group is of one version only.
        fs::remove_file(folder.path().join("memory.max")).expect("removed");
        write("memory.limit_in_bytes", "5000\n");
        write("memory.usage_in_bytes", "4000\n");
        write("memory.stat", "inactive_file 1\ntotal_inactive_file 1000\ntotal_active_file 500\n");
        let machine = Machine { memory_groups: vec![folder.path().into()], ..Machine::default() };
        assert_eq!(limits(&machine), [(5000, 2500)]);
    }

    #[test]
    fn this_machine_offers_something() {
        let offer = Machine::find(None, None).offer(0, 0);
        assert!(offer.cpus > 0.0 && offer.mem_total_bytes > 0 && offer.mem_available_bytes > 0, "{offer:?}");
        let share = Machine::find(Some(0.5), Some(64 << 20)).offer(16 << 20, 0);
        assert_eq!((share.cpus, share.mem_total_bytes, share.mem_available_bytes), (0.5, 64 << 20, 48 << 20));
        assert!((1000..=1_000_000).contains(&measure()));
    }
}
