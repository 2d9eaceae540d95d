//! Calls about the limits and the scheduling of a process outside of the job, with the memory that they name. A deputy makes them.

use linux::process_vm as memory;
use linux::seccomp::Call;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use wire::session::Reply;

/// Most bytes that such a call names: a mask of 8,192 CPUs.
const MOST: usize = 1024;

/// A call for a deputy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SettingCall {
    pub nr: i64,
    pub args: [u64; 6],
    /// The memory before the call.
    pub bytes: Vec<u8>,
}

/// The memory of a call: the arguments with the addresses that it reads and writes, and the length of each.
struct Layout {
    reads: Option<usize>,
    writes: Option<usize>,
    length: usize,
}

/// `size`: the length of a structure that tells its own. `None`: this is no such call.
fn layout(nr: i64, args: [u64; 6], size: usize) -> Option<Layout> {
    let given = |at: usize| args[at] as u32 as usize;
    let (reads, writes, length) = match nr {
        libc::SYS_prlimit64 => (Some(2), Some(3), size_of::<libc::rlimit64>()),
        libc::SYS_sched_getscheduler => (None, None, 0),
        libc::SYS_sched_setscheduler => (Some(2), None, size_of::<libc::c_int>()),
        libc::SYS_sched_getparam => (None, Some(1), size_of::<libc::c_int>()),
        libc::SYS_sched_setparam => (Some(1), None, size_of::<libc::c_int>()),
        libc::SYS_sched_rr_get_interval => (None, Some(1), size_of::<libc::timespec>()),
        libc::SYS_sched_getaffinity => (None, Some(2), given(1)),
        libc::SYS_sched_setaffinity => (Some(2), None, given(1)),
        libc::SYS_sched_getattr => (None, Some(1), given(2)),
        libc::SYS_sched_setattr => (Some(1), None, size),
        _ => return None,
    };
    let is_given = |at: &usize| args[*at] != 0;
    (length <= MOST).then(|| Layout {
        reads: reads.filter(is_given),
        writes: writes.filter(is_given),
        length,
    })
}

/// The thread that such a call is about; 0: the caller.
pub fn target_of(call: &Call) -> Option<i32> {
    layout(call.nr, [0; 6], 0).map(|_| call.args[0] as i32)
}

impl SettingCall {
    /// Reads a guest's call. `None`: its memory is too long, or cannot be read.
    pub fn of(call: &Call) -> Option<SettingCall> {
        /// `SCHED_ATTR_SIZE_VER0`, for which a size of 0 stands.
        const FIRST_SIZE: u32 = 48;
        let mut size = [0; 4];
        if call.nr == libc::SYS_sched_setattr {
            memory::read(call.tid, call.args[1], &mut size).ok()?;
        }
        let layout = layout(call.nr, call.args, u32::from_ne_bytes(size).max(FIRST_SIZE) as usize)?;
        let mut bytes = vec![0; layout.length];
        // The kernel may write only a part of the room that it is given.
        if let Some(at) = layout.reads.or(layout.writes) {
            memory::read(call.tid, call.args[at], &mut bytes).ok()?;
        }
        Some(SettingCall { nr: call.nr, args: call.args, bytes })
    }

    /// The arguments that are to lead to [`Self::bytes`]. `None`: no deputy makes this call, whatever a host has sent.
    pub fn addresses(&self) -> Option<Vec<usize>> {
        let layout = layout(self.nr, self.args, self.bytes.len())?;
        (layout.length == self.bytes.len()).then(|| layout.reads.into_iter().chain(layout.writes).collect())
    }

    /// Gives a thread what the deputy's call has written.
    pub fn fill(&self, tid: i32, reply: &Reply) -> Result<(), Errno> {
        match layout(self.nr, self.args, 0).and_then(|layout| layout.writes) {
            Some(at) if reply.bytes.len() == self.bytes.len() => {
                memory::write(tid, self.args[at], &reply.bytes)
            }
            Some(_) => Err(Errno::EIO),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_address_of_a_host_reaches_a_deputy() {
        let addresses = |nr, args, length| SettingCall { nr, args, bytes: vec![0; length] }.addresses();
        assert_eq!(addresses(libc::SYS_prlimit64, [1, 7, 8, 8, 0, 0], 16), Some(vec![2, 3]));
        assert_eq!(addresses(libc::SYS_prlimit64, [1, 7, 0, 8, 0, 0], 16), Some(vec![3]));
        assert_eq!(addresses(libc::SYS_sched_getaffinity, [1, 128, 8, 0, 0, 0], 8), None);
        assert_eq!(addresses(libc::SYS_sched_getaffinity, [1, 1 << 20, 8, 0, 0, 0], 1 << 20), None);
        assert_eq!(addresses(libc::SYS_read, [1, 8, 8, 0, 0, 0], 8), None);
    }
}
