//! Priorities and limits that others set for a deputy (`renice`, `ionice`, `chrt`, `prlimit`), and that its guest gets too.

use linux::{rlimit, sched};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};

/// One setting of a process, or of its first thread.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Setting {
    /// `struct sched_attr`.
    Scheduling(Vec<u8>),
    /// The value of ioprio_get(2).
    IoPriority(u32),
    /// A resource with its soft and hard limit.
    Limit(u32, (u64, u64)),
}

impl Setting {
    /// All settings of a process, as far as they can be read. The limits of another user's need `CAP_SYS_RESOURCE`.
    pub fn all_of(pid: i32) -> Vec<Setting> {
        let limits = (0..rlimit::LIMITS)
            .map(|resource| rlimit::get(pid, resource).map(|limit| Setting::Limit(resource, limit)));
        let priorities = [
            sched::attributes(pid).map(Setting::Scheduling),
            sched::io_priority(pid).map(Setting::IoPriority),
        ];
        limits.chain(priorities).flatten().collect()
    }

    /// Gives a process this setting.
    pub fn apply(&self, pid: i32) -> Result<(), Errno> {
        match *self {
            Setting::Scheduling(ref attributes) => sched::set_attributes(pid, attributes),
            Setting::IoPriority(value) => sched::set_io_priority(pid, value),
            Setting::Limit(resource, (soft, hard)) => rlimit::set(pid, resource, soft, hard),
        }
    }
}
