//! The limits of a control group in words that fit both versions, and new groups that have such limits.

use super::{group_root, own_group};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Limits that mean the same on every machine. `None`: there is no such limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Bytes of memory at which the kernel kills.
    pub memory: Option<u64>,
    /// Bytes of memory at which the kernel throttles. Only version 2 has this limit.
    pub high: Option<u64>,
    /// Bytes of swap.
    pub swap: Option<u64>,
    /// CPU time in each period, and the period, µs.
    pub cpu: Option<(u64, u64)>,
    pub tasks: Option<u64>,
}

/// The files whose limits name devices of this machine.
const OF_DEVICES: [&str; 5] = [
    "io.max",
    "blkio.throttle.read_bps_device",
    "blkio.throttle.write_bps_device",
    "blkio.throttle.read_iops_device",
    "blkio.throttle.write_iops_device",
];

fn read(folder: &Path, name: &str) -> String {
    fs::read_to_string(folder.join(name)).unwrap_or_default()
}

/// systemd limits the tasks of each service and each login to 15 % of the machine's or more (systemd-system.conf(5),
/// `DefaultTasksMax`). A limit from this number on protects the machine, and is not a job's own.
fn usual_tasks() -> u64 {
    let read = |path: &str| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let of_machine = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max", "/sys/fs/cgroup/pids.max"];
    // pid_max is raised after systemd has taken its share of the kernel's default.
    of_machine.into_iter().filter_map(read).fold(32_768, u64::min) / 7
}

impl Limits {
    /// The limits that one group sets. An error describes a setting that no other group can have.
    pub fn of(folder: &Path) -> Result<Limits, String> {
        // Version 1 tells -1, or a number close to 2^63, for no limit.
        let word = |name, at| {
            read(folder, name)
                .split_whitespace()
                .nth(at)?
                .parse::<u64>()
                .ok()
                .filter(|number| *number < 1 << 62)
        };
        let number = |name| word(name, 0);
        let memory = number("memory.max").or_else(|| number("memory.limit_in_bytes"));
        // Version 1 limits the sum of memory and swap.
        let swap_of_version_1 = || match number("memory.swappiness") {
            Some(0) => memory.and(Some(0)),
            _ => Some(number("memory.memsw.limit_in_bytes")?.saturating_sub(memory?)),
        };
        let cpu_of_version_1 = || Some((number("cpu.cfs_quota_us")?, number("cpu.cfs_period_us")?));
        let special = OF_DEVICES.map(|name| (name, "")).into_iter().chain(
            memory
                .iter()
                .flat_map(|_| [("memory.oom_control", "oom_kill_disable 1"), ("memory.oom.group", "1")]),
        );
        for (name, start) in special {
            if let Some(line) = read(folder, name).lines().next().filter(|line| line.starts_with(start)) {
                return Err(format!("{} is {line}", folder.join(name).display()));
            }
        }
        Ok(Limits {
            memory,
            high: number("memory.high"),
            swap: number("memory.swap.max").or_else(swap_of_version_1),
            cpu: number("cpu.max")
                .and_then(|quota| Some((quota, word("cpu.max", 1)?)))
                .or_else(cpu_of_version_1),
            tasks: number("pids.max").filter(|tasks| *tasks < usual_tasks()),
        })
    }

    pub fn is_empty(&self) -> bool {
        *self == Limits::default()
    }

    pub fn has_memory(&self) -> bool {
        self.memory.or(self.high).or(self.swap).is_some()
    }

    /// The limits of a process that is under both.
    pub fn and(self, other: Limits) -> Limits {
        let least = |one: Option<u64>, other| one.into_iter().chain(other).min();
        let share = |(quota, period): &(u64, u64)| quota.saturating_mul(1 << 20) / period.max(&1);
        Limits {
            memory: least(self.memory, other.memory),
            high: least(self.high, other.high),
            swap: least(self.swap, other.swap),
            cpu: self.cpu.into_iter().chain(other.cpu).min_by_key(share),
            tasks: least(self.tasks, other.tasks),
        }
    }

    /// The files that set these limits, in the order in which the kernel takes them. Each name begins with its controller.
    fn files(&self, is_version_1: impl Fn(&str) -> bool) -> Vec<(&'static str, String)> {
        let mut numbers = vec![("pids.max", self.tasks), ("memory.high", self.high)];
        // A machine without swap may lack the files that limit it.
        let swap = self.swap.filter(|_| read(Path::new("/proc"), "swaps").lines().count() > 1);
        numbers.extend(match is_version_1("memory") {
            true => [
                ("memory.limit_in_bytes", self.memory),
                (
                    "memory.memsw.limit_in_bytes",
                    swap.map(|swap| swap.saturating_add(self.memory.unwrap_or(0))),
                ),
            ],
            false => [("memory.max", self.memory), ("memory.swap.max", swap)],
        });
        let mut files: Vec<_> =
            numbers.into_iter().filter_map(|(name, number)| Some((name, number?.to_string()))).collect();
        files.extend(self.cpu.into_iter().flat_map(|(quota, period)| match is_version_1("cpu") {
            true => vec![("cpu.cfs_period_us", period.to_string()), ("cpu.cfs_quota_us", quota.to_string())],
            false => vec![("cpu.max", format!("{quota} {period}"))],
        }));
        files
    }
}

/// A control group with limits, in each hierarchy that these need. It is removed when it is dropped without processes.
#[derive(Debug, Default)]
pub struct LimitedGroup(Vec<PathBuf>);

impl LimitedGroup {
    /// Makes a group in `top` that is named after this process. The limits of `usual`, or else of this process' own groups, hold there too.
    pub fn make(limits: Limits, usual: Option<&Path>, top: &str) -> io::Result<LimitedGroup> {
        let mut group = LimitedGroup::default();
        // A group may outlive its maker, whose PID comes again.
        let name = format!("{}.{}", std::process::id(), crate::time_namespace::clocks_ns().1);
        for (file, value) in limits.files(|controller| group_root(controller).is_some()) {
            let controller = file.split('.').next().unwrap_or_default();
            let folder = parent(controller, usual)?.join(top).join(&name);
            let failed = |error: io::Error| io::Error::other(format!("{}/{file}: {error}", folder.display()));
            if !group.0.contains(&folder) {
                // Another process removes `top` with its last group.
                fs::create_dir_all(&folder).or_else(|_| fs::create_dir_all(&folder)).map_err(failed)?;
                group.0.push(folder.clone());
            }
            for above in Vec::from_iter(folder.ancestors().skip(1)).iter().rev() {
                // Only version 2 has this file. If it refuses, the limit's own file is missing.
                let _ = write(&above.join("cgroup.subtree_control"), &format!("+{controller}"));
            }
            match write(&folder.join(file), &value) {
                // Version 1 refuses a quota above that of the group's parent, which is the stricter one then.
                Err(error) if file == "cpu.cfs_quota_us" && error.kind() == io::ErrorKind::InvalidInput => {}
                written => written.map_err(failed)?,
            }
        }
        Ok(group)
    }

    pub fn is_unused(&self) -> bool {
        self.0.iter().all(|folder| read(folder, "cgroup.procs").is_empty())
    }

    /// Puts a process into the group; 0 is the caller. The memory that it has by now is not counted there.
    pub fn take(&self, pid: i32) -> io::Result<()> {
        self.0.iter().try_for_each(|folder| write(&folder.join("cgroup.procs"), &pid.to_string()))
    }
}

impl Drop for LimitedGroup {
    fn drop(&mut self) {
        for folder in &self.0 {
            let _ = fs::remove_dir(folder);
            let Some(top) = folder.parent() else { continue };
            // The groups of makers that were killed go too.
            let is_left = |group: &fs::DirEntry| {
                !Path::new("/proc").join(group.file_name()).with_extension("").exists()
            };
            fs::read_dir(top)
                .into_iter()
                .flatten()
                .flatten()
                .filter(is_left)
                .for_each(|group| _ = fs::remove_dir(group.path()));
            let _ = fs::remove_dir(top);
        }
    }
}

fn write(file: &Path, value: &str) -> io::Result<()> {
    io::Write::write_all(&mut fs::File::options().write(true).open(file)?, value.as_bytes())
}

/// The group below which one with a limit of this controller can lie.
fn parent(controller: &str, usual: Option<&Path>) -> io::Result<PathBuf> {
    let place = |hierarchy| {
        let root = group_root(hierarchy)?;
        let usual = usual.filter(|usual| usual.starts_with(&root)).map(PathBuf::from);
        Some((usual.or_else(|| own_group(hierarchy))?, root))
    };
    if let Some((usual, _)) = place(controller) {
        return Ok(usual);
    }
    let missing = || io::Error::other(format!("there are no control groups for `{controller}`"));
    let (usual, root) = place("").ok_or_else(missing)?;
    // In version 2, a group that has processes cannot have limits below it. So the new group lies beside it.
    match usual.parent() {
        _ if usual == root => Ok(usual),
        Some(above) if Limits::of(&usual).is_ok_and(|own| own.is_empty()) => Ok(above.into()),
        _ => Err(io::Error::other(format!(
            "the limits of {} would not hold beside further ones",
            usual.display()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits_of(files: &[(&str, &str)]) -> Result<Limits, String> {
        let folder = tempfile::tempdir().expect("a folder");
        files.iter().for_each(|(name, text)| fs::write(folder.path().join(name), text).expect("written"));
        Limits::of(folder.path())
    }

    #[test]
    fn the_defaults_of_a_login_are_no_limits() {
        let usual = [
            ("pids.max", "4915\n"),
            ("memory.max", "max\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory.swappiness", "0\n"),
            ("cpu.max", "max 100000\n"),
            ("cpu.cfs_quota_us", "-1\n"),
            ("io.max", ""),
        ];
        assert_eq!(limits_of(&usual), Ok(Limits::default()));
    }

    #[test]
    fn both_versions_tell_the_same_limits() {
        let wanted = Limits {
            memory: Some(4096),
            high: None,
            swap: Some(8192),
            cpu: Some((500, 1000)),
            tasks: Some(9),
        };
        let first = [
            ("memory.limit_in_bytes", "4096\n"),
            ("memory.memsw.limit_in_bytes", "12288\n"),
            ("cpu.cfs_quota_us", "500\n"),
            ("cpu.cfs_period_us", "1000\n"),
            ("pids.max", "9\n"),
        ];
        let second = [
            ("memory.max", "4096\n"),
            ("memory.swap.max", "8192\n"),
            ("cpu.max", "500 1000\n"),
            ("pids.max", "9\n"),
        ];
        assert_eq!([limits_of(&first), limits_of(&second)], [Ok(wanted), Ok(wanted)]);
        for is_version_1 in [true, false] {
            let wanted = Limits { swap: None, ..wanted };
            let files = wanted.files(|_| is_version_1);
            assert_eq!(
                limits_of(&Vec::from_iter(files.iter().map(|(name, text)| (*name, &**text)))),
                Ok(wanted)
            );
        }
        let stricter = Limits { cpu: Some((600, 2000)), tasks: Some(10), ..Limits::default() };
        assert_eq!(wanted.and(stricter), Limits { cpu: stricter.cpu, ..wanted });
    }

    #[test]
    fn a_limit_of_a_device_is_named() {
        let found = limits_of(&[("io.max", "8:0 rbps=1000 wbps=max\n")]);
        assert!(found.is_err_and(|why| why.ends_with("io.max is 8:0 rbps=1000 wbps=max")));
    }
}
