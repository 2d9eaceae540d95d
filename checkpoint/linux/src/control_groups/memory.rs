//! The limits on memory of control groups, in version 1 or 2, and the room that is left below them.

use super::folders;
use crate::proc::{self, status::Status};
use std::path::Path;

/// The limit of a group, and how much counts against it, bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryLimit {
    pub limit: u64,
    /// The memory that the kernel cannot take back at once. The use that it reports includes the page cache, so that a backup would
    /// make a group look full (Documentation/admin-guide/cgroup-v2.rst, `memory.current`).
    pub used: u64,
}

impl MemoryLimit {
    /// `None`: the group with this folder has no limit.
    pub fn of(folder: &Path) -> Option<MemoryLimit> {
        let read = |name| std::fs::read_to_string(folder.join(name)).unwrap_or_default();
        let number = |name| read(name).trim().parse::<u64>().ok();
        // `prefix`: that of the figures which count the groups below as well.
        let of_version = |limit, usage, prefix: &str| {
            // Version 1 reports a number close to 2^63 for no limit.
            let limit = number(limit).filter(|bytes| *bytes < 1 << 62)?;
            let stat = read("memory.stat");
            let bytes = |name: &str| -> u64 {
                let value = stat.lines().find_map(|line| line.strip_prefix(prefix)?.strip_prefix(name));
                value.and_then(|value| value.trim().parse().ok()).unwrap_or(0)
            };
            let caches = ["active_file ", "inactive_file ", "slab_reclaimable "].map(bytes);
            Some(MemoryLimit { limit, used: caches.into_iter().fold(number(usage)?, u64::saturating_sub) })
        };
        of_version("memory.max", "memory.current", "")
            .or_else(|| of_version("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"))
    }
}

/// The bytes by which a process can grow without swap, within the machine and its control groups.
pub fn room_of(pid: i32) -> u64 {
    let [mounts, groups] =
        [proc::text("self", "mountinfo"), proc::text(pid, "cgroup")].map(Result::unwrap_or_default);
    let groups = ["", "memory"].into_iter().flat_map(|controller| folders(&mounts, &groups, controller));
    let in_groups =
        groups.filter_map(|folder| MemoryLimit::of(&folder)).map(|it| it.limit.saturating_sub(it.used));
    let machine = Status::parse(&std::fs::read("/proc/meminfo").unwrap_or_default());
    in_groups.chain(machine.decimal("MemAvailable").map(|kib| kib << 10)).min().unwrap_or(u64::MAX)
}
