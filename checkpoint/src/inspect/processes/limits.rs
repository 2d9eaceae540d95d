//! Limits that leave no room for what a freeze needs inside a process (getrlimit(2), proc_pid_limits(5)).

use crate::inspect::Blocker;
use crate::patches::stub;
use linux::proc::limits::soft;
use linux::proc::status::Status;
use linux::rlimit;

/// Limits on mappings: the resource, the line of `/proc/PID/status` with the present use, and its name in messages.
const OF_MAPPINGS: [(u32, &str, &str); 2] = [
    (libc::RLIMIT_AS, "VmSize", "address space (RLIMIT_AS)"),
    (libc::RLIMIT_DATA, "VmData", "data (RLIMIT_DATA)"),
];

/// Names limits that keep the stub from being mapped.
pub fn blockers(pid: i32, status: &Status, blockers: &mut Vec<Blocker>) {
    let threads = status.decimal("Threads").unwrap_or(1) as usize;
    let wanted = stub::stub_len(threads + stub::MORE_THREADS);
    for (resource, counted, name) in OF_MAPPINGS {
        // VmSize and VmData are told in kB.
        let used = status.decimal(counted).unwrap_or(0).saturating_mul(1024);
        let Some(left) = soft(pid, resource).map(|soft| soft.saturating_sub(used)) else { continue };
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
    soft(pid, libc::RLIMIT_AS).is_some() && !can_be_lifted(pid, libc::RLIMIT_AS, libc::RLIM_INFINITY)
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
