//! Reads the state of single tasks, without changing it.

use crate::bytes::u64_at;
use crate::image::RseqImage;
use crate::tracee::{ThreadState, TraceeError, failed};
use linux::proc::status::{Stat, Status};
use linux::ptrace::{self, Regs};
use nix::errno::Errno;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// Most looks at a process whose threads come and go.
const MOST_LOOKS: usize = 16;

/// How much longer a task may take that only waits for a CPU. A niced job on a crowded node gets one every few seconds.
const CPU_LIMIT: Duration = Duration::from_mins(5);

pub fn list(pid: i32) -> Result<Vec<i32>, TraceeError> {
    let dir = fs::read_dir(format!("/proc/{pid}/task")).map_err(|e| io_error("listing threads", pid, &e))?;
    Ok(dir.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect())
}

pub fn io_error(operation: &'static str, tid: i32, error: &std::io::Error) -> TraceeError {
    match error.raw_os_error() {
        Some(libc::ENOENT | libc::ESRCH) => TraceeError::Died { tid },
        Some(code) => TraceeError::Kernel { operation, tid, errno: Errno::from_raw(code) },
        // A short read means that nothing is mapped there, or that the memory is gone.
        None => TraceeError::Kernel { operation, tid, errno: Errno::EFAULT },
    }
}

pub fn open_mem(pid: i32) -> Result<File, TraceeError> {
    let opened = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"));
    opened.map_err(|e| io_error("opening memory", pid, &e))
}

/// The letter of a task's state (proc_pid_stat(5)); `None` if the task is gone.
pub fn state_of(tid: i32) -> Option<char> {
    Stat::read(tid).ok()?.field(3)?.chars().next()
}

/// Whether a task has ended and has not been waited for.
pub fn is_zombie(tid: i32) -> bool {
    state_of(tid) == Some('Z')
}

/// Whether a task is in a wait that no signal ends, or only a kill.
pub fn cannot_be_woken(tid: i32) -> bool {
    state_of(tid) == Some('D')
}

/// Whether a deadline for a task has passed. A task that only waits for a CPU gets more time.
pub fn is_overdue(tid: i32, deadline: Instant) -> bool {
    Instant::now() > deadline && (Instant::now() > deadline + CPU_LIMIT || state_of(tid) != Some('R'))
}

/// Whether a process is neither ending nor killed.
pub fn goes_on(pid: i32) -> bool {
    let executes = |tid: i32| thread_goes_on(tid) && is_in_exec(tid);
    let mut before = Vec::new();
    // A thread that executes a program kills all others, and then takes the leader's number. The new program may do so again
    // between two looks.
    for _ in 0..MOST_LOOKS {
        if thread_goes_on(linux::proc::live_tid(pid)) {
            return true;
        }
        let tids = list(pid).unwrap_or_default();
        if tids.iter().any(|&tid| tid != pid && executes(tid)) {
            return true;
        }
        if std::mem::replace(&mut before, tids) == before {
            break;
        }
    }
    false
}

/// Whether a thread waits in execve(2).
pub fn is_in_exec(tid: i32) -> bool {
    linux::proc::waits_in(tid, &[libc::SYS_execve, libc::SYS_execveat])
}

/// Whether a thread is neither ending nor killed.
pub fn thread_goes_on(tid: i32) -> bool {
    /// `PF_EXITING` and `PF_SIGNALED` (include/linux/sched.h). A task has one of them before it closes its files.
    const EXITING: u64 = 0x404;
    let killed = 1 << (libc::SIGKILL - 1);
    let is_spared =
        |status: Status| ["SigPnd", "ShdPnd"].iter().all(|key| status.mask(key).unwrap_or(0) & killed == 0);
    Status::read(tid).is_ok_and(is_spared)
        && Stat::read(tid).ok().and_then(|stat| stat.number(9)).is_some_and(|flags| flags & EXITING == 0)
}

pub fn leader_of(tid: i32) -> i32 {
    Status::read(tid).ok().and_then(|status| status.decimal("Tgid")).map_or(tid, |it| it as i32)
}

pub fn read_thread(mem: &File, tid: i32) -> Result<ThreadState, TraceeError> {
    let rseq = ptrace::rseq(tid).unwrap_or_default();
    let mut regs = ptrace::regs(tid).map_err(failed("reading registers", tid))?;
    abort_critical_section(mem, &rseq, &mut regs);
    Ok(ThreadState {
        tid,
        regs,
        xstate: ptrace::xstate(tid).map_err(failed("reading XSTATE", tid))?,
        sigmask: ptrace::sigmask(tid).map_err(failed("reading the signal mask", tid))?,
        rseq,
    })
}

/// A thread stopped inside an rseq critical section must go on at its abort address: it has been
/// preempted (kernel/rseq.c does the same on return to user mode, but only sees the stub's address).
fn abort_critical_section(mem: &File, rseq: &RseqImage, regs: &mut Regs) {
    let mut word = [0u8; 8];
    // `rseq_cs` follows the two cpu ids in `struct rseq`.
    if rseq.addr == 0 || mem.read_exact_at(&mut word, rseq.addr + 8).is_err() {
        return;
    }
    let section = u64::from_le_bytes(word);
    let mut body = [0u8; 32];
    if section == 0 || mem.read_exact_at(&mut body, section).is_err() {
        return;
    }
    let [start, length, abort] = [8, 16, 24].map(|at| u64_at(&body, at));
    if regs.rip().wrapping_sub(start) < length {
        regs.set_rip(abort);
    }
}
