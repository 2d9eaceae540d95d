//! Signals with everything that the kernel tells about them.

use super::{Tracee, TraceeError};
use crate::bytes::{u32_at, u32_within};
use linux::ptrace::SIGINFO_LEN;

/// A `siginfo_t` as the kernel keeps it.
pub type SigInfo = [u8; SIGINFO_LEN];

/// Number of the signal in a siginfo.
pub fn signal_number(info: &SigInfo) -> i32 {
    u32_at(info, 0) as i32
}

/// Whether the timer has sent the signal `info` (`siginfo_t`).
pub fn is_of_timer(info: &[u8], timer: i32) -> bool {
    // Fields: number, errno, code, padding, and a timer's id.
    u32_within(info, 8) == Some(libc::SI_TIMER as u32) && u32_within(info, 16) == Some(timer as u32)
}

/// Whether the kernel itself has sent `info`, and that is this signal.
pub fn is_kernels(info: &[u8], signal: i32) -> bool {
    u32_within(info, 0) == Some(signal as u32) && u32_within(info, 8) == Some(libc::SI_KERNEL as u32)
}

/// Queues a signal with all its siginfo, to the process (`thread` is `None`) or to one thread.
///
/// The call runs inside the process, because from outside the kernel refuses the codes of its own signals
/// (rt_sigqueueinfo(2)). All signals must be blocked meanwhile, which injection sees to.
pub fn requeue_signal(tracee: &mut Tracee, thread: Option<usize>, info: &SigInfo) -> Result<(), TraceeError> {
    let scratch = tracee.scratch() + 512;
    tracee.write_mem(scratch, info)?;
    let signal = signal_number(info) as u64;
    let tgid = tracee.must(0, "getpid", libc::SYS_getpid, [0; 6])? as u64;
    let (i, nr, args) = match thread {
        None => (0, libc::SYS_rt_sigqueueinfo, [tgid, signal, scratch, 0, 0, 0]),
        Some(i) => {
            let tid = tracee.must(i, "gettid", libc::SYS_gettid, [0; 6])? as u64;
            (i, libc::SYS_rt_tgsigqueueinfo, [tgid, tid, signal, scratch, 0, 0])
        }
    };
    tracee.must(i, "queueing a signal", nr, args).map(drop)
}
