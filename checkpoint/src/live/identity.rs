//! Identifies the program that a process runs.
//!
//! After execve(2) the userfaultfd and an open `pagemap` still belong to the old memory, which another process may
//! keep alive (vfork(2)). The kernel gives each program 16 random bytes (`AT_RANDOM`, getauxval(3)), which differ
//! after each execve(2).

use super::LiveError;
use crate::bytes::auxiliary;
use crate::inspect::tree::{self, lives};
use linux::proc;
use linux::proc::status::Stat;
use linux::process_vm;
use std::time::Duration;

/// Number of reads of a process that seems to have no memory, and the time between two of them.
const LOOKS: u32 = 50;
const HAS_OWN_TABLE: Duration = Duration::from_micros(100);

/// Identity of a program that a process runs. It stays equal until the process executes another program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    auxv: Vec<u8>,
    random: [u8; 16],
}

impl Identity {
    /// The identity of the program that the process runs at this moment.
    pub fn of(pid: i32) -> Result<Identity, LiveError> {
        let auxv = read(pid, "auxv")?;
        let at = auxiliary(&auxv, libc::AT_RANDOM);
        let mut random = [0; 16];
        // The program may have unmapped the random bytes. Then the rest of the vector must do.
        let _ = at.map(|at| process_vm::read(pid, at, &mut random));
        Ok(Identity { auxv, random })
    }

    /// Whether pages of the process may also belong to its parent or its children. A process shares pages with its
    /// parent if it has not executed a program since its birth.
    pub fn may_share(&self, pid: i32) -> bool {
        let parent = Stat::read(proc::live_tid(pid)).ok().and_then(|stat| stat.number(4)).unwrap_or(0) as i32;
        !tree::children(pid).is_empty()
            || parent > 1 && Identity::of(parent).is_ok_and(|theirs| theirs == *self)
    }
}

/// Whether a process began as a copy of its parent, and still runs the same program.
pub fn is_copy_of(pid: i32, parent: i32) -> bool {
    Identity::of(pid).is_ok_and(|own| Identity::of(parent).is_ok_and(|theirs| theirs == own))
}

/// Reads a file of `/proc/PID` that is empty only if the process has no memory. This is so if the process has ended. It
/// is also so in the middle of execve(2), if the old memory still existed when the file was opened: then the file is
/// read again.
pub fn read(pid: i32, name: &'static str) -> Result<Vec<u8>, LiveError> {
    for _ in 0..LOOKS {
        match proc::read(proc::live_tid(pid), name).map_err(LiveError::proc(name, pid)) {
            Ok(bytes) if !bytes.is_empty() => return Ok(bytes),
            Ok(_) | Err(LiveError::Ended { .. }) if lives(pid) => {}
            Ok(_) => break,
            Err(error) => return Err(error),
        }
        std::thread::sleep(HAS_OWN_TABLE);
    }
    Err(LiveError::Ended { pid })
}
