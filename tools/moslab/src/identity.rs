//! Identifies a process by its PID and its start time, as the kernel may have given the PID to another process since.

use serde::{Deserialize, Serialize};

/// A process that cannot be confused with a later one of the same PID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// The PID in the caller's PID namespace.
    pub pid: i32,
    /// Start time, in the kernel's ticks since boot.
    pub started: u64,
}

impl ProcessId {
    /// The process that has this PID at present.
    pub fn of(pid: i32) -> Option<ProcessId> {
        Some(ProcessId { pid, started: started(pid)? })
    }

    /// Whether that very process still runs. A zombie does not.
    pub fn alive(self) -> bool {
        started(self.pid) == Some(self.started)
    }
}

/// Field 22 of `/proc/PID/stat`; `None` if there is no such process, or if it is a zombie.
fn started(pid: i32) -> Option<u64> {
    let stat = linux::proc::status::Stat::read(pid).ok()?;
    stat.number(22).filter(|_| !matches!(stat.field(3), Some("Z" | "X")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_alive_and_a_later_one_is_not_it() {
        let own = ProcessId::of(std::process::id() as i32).expect("we run");
        assert!(own.alive());
        assert!(!ProcessId { started: own.started + 1, ..own }.alive());
    }

    #[test]
    fn a_zombie_is_not_alive() {
        let mut child =
            std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().expect("cat");
        let id = ProcessId::of(child.id() as i32).expect("it runs");
        drop(child.stdin.take());
        assert!(
            crate::wait::until(std::time::Duration::from_mins(1), 2, || (!id.alive()).then_some(()))
                .is_some()
        );
        child.wait().expect("reaped");
    }
}
