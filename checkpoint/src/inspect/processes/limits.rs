//! Limits that leave no room for what a freeze needs inside a process (getrlimit(2), proc_pid_limits(5)).

use crate::inspect::Blocker;
use crate::patches::stub;
use linux::proc::status::Status;
use linux::{proc, rlimit};

/// Limits on mappings: the line of `/proc/PID/limits`, the line of `/proc/PID/status` with the present use, the
/// resource, and its name in messages.
const OF_MAPPINGS: [(&str, &str, u32, &str); 2] = [
    ("Max address space", "VmSize", libc::RLIMIT_AS, "address space (RLIMIT_AS)"),
    ("Max data size", "VmData", libc::RLIMIT_DATA, "data (RLIMIT_DATA)"),
];

/// Names limits that keep the stub from being mapped.
pub fn blockers(pid: i32, status: &Status, blockers: &mut Vec<Blocker>) {
    // Every user may read this file, unlike prlimit(2).
    let Ok(limits) = proc::read(pid, "limits") else { return };
    let limits = String::from_utf8_lossy(&limits);
    let threads = status.decimal("Threads").unwrap_or(1) as usize;
    let wanted = stub::stub_len(threads + stub::MORE_THREADS);
    for (line, counted, resource, name) in OF_MAPPINGS {
        // VmSize and VmData are told in kB.
        let used = status.decimal(counted).unwrap_or(0).saturating_mul(1024);
        let Some(left) = soft(&limits, line).map(|soft| soft.saturating_sub(used)) else { continue };
        if left < wanted && !can_be_lifted(pid, resource, used.saturating_add(wanted)) {
            let what = format!(
                "its limit of {name} leaves {} KiB, and {} KiB are needed in it while it is saved: raise it \
                 with prlimit(1)",
                left / 1024,
                wanted / 1024
            );
            blockers.push(Blocker { kind: "kernel", what });
        }
    }
}

/// Whether a process has a limit of address space that this program cannot lift.
pub fn bounds_address_space(pid: i32) -> bool {
    let (limits, (line, _, resource, _)) = (proc::read(pid, "limits").unwrap_or_default(), OF_MAPPINGS[0]);
    soft(&String::from_utf8_lossy(&limits), line).is_some()
        && !can_be_lifted(pid, resource, libc::RLIM_INFINITY)
}

/// Whether this program can lift a limit for as long as it needs the room ([`rlimit::Lifted`]).
fn can_be_lifted(pid: i32, resource: u32, wanted: u64) -> bool {
    /// linux/capability.h.
    const CAP_SYS_RESOURCE: u32 = 24;
    let may_all = || {
        let own = Status::read(std::process::id() as i32).ok().and_then(|status| status.mask("CapEff"));
        own.is_some_and(|mask| mask >> CAP_SYS_RESOURCE & 1 == 1)
    };
    rlimit::get(pid, resource).is_ok_and(|(_, hard)| hard >= wanted || may_all())
}

/// The soft limit in a line; `None` if there is none.
fn soft(limits: &str, line: &str) -> Option<u64> {
    let rest = limits.lines().find_map(|text| text.strip_prefix(line))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::soft;

    #[test]
    fn limits_as_the_kernel_tells_them() {
        let text = "Limit                     Soft Limit           Hard Limit           Units     \n\
                    Max data size             unlimited            unlimited            bytes     \n\
                    Max address space         4096                 8192                 bytes     \n";
        assert_eq!((soft(text, "Max data size"), soft(text, "Max address space")), (None, Some(4096)));
        assert_eq!((soft(text, "Max nonsense"), soft("", "Max data size")), (None, None));
    }
}
