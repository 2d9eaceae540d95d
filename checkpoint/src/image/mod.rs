//! Data that a checkpoint records of one process: plain structures, no procedure.
//!
//! The structures travel through [`codec`]; page contents never do (see [`stream`]). A field's unit and source are in
//! its comment. Kernel structures that are only carried stay the kernel's own bytes, so that no translation loses
//! anything.

use serde::{Deserialize, Serialize};

pub mod codec;
pub mod container;
pub mod cpu;
mod files;
pub mod gpu;
pub mod inherited;
pub mod marks;
mod memory;
pub mod objects;
pub mod own_address;
pub mod process_settings;
pub mod reports;
pub mod shares;
pub mod sockets;
mod sparse;
pub mod stream;
pub mod streams;
mod supplement;
pub mod terminals;

pub use files::{
    EpollTarget, FdImage, FileKind, FilesImage, LockImage, LockKind, OpenFile, PipeImage, WatchImage,
};
pub use linux::proc::status::CredsImage;
pub use linux::ptrace::RseqImage;
pub use memory::{
    Backing, ContextImage, HUGE_PAGE_SHIFTS, MAX_VDSO, MappedFile, MmImage, PAGE_SHIFT, Vma, VmaFlags,
};

pub use supplement::{ConnectionsSupplement, CpuTimesImage, ForegroundImage, SupplementImage};

/// Bound on the processes of one image, and on the ended children of one of them.
pub const MAX_PROCESSES: usize = 4096;

/// One process with all its threads.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProcessImage {
    /// PID in the namespace where it was read.
    pub pid: i32,
    /// PID of its parent, which comes before it in the image; 0: its parent is not in the image.
    pub ppid: i32,
    /// Children that have ended and that the process has not waited for.
    pub zombies: Vec<ZombieImage>,
    /// Process group.
    pub pgid: i32,
    /// Session.
    pub sid: i32,
    /// The signal by which the process tells its parent of its end; 0: none.
    pub exit_signal: i32,
    /// The parent's thread that has the process as a child (`__WNOTHREAD`, `PR_SET_PDEATHSIG`), by its TID. 0, or a
    /// TID that is not in the image: the leader.
    pub parent_tid: i32,
    /// Memory.
    pub mm: MmImage,
    /// Threads: the leader first, then in rising order of TID.
    pub threads: Vec<ThreadImage>,
    /// Signal actions, and signals pending on the whole process.
    pub signals: SignalsImage,
    /// Interval and POSIX timers.
    pub timers: TimersImage,
    /// Credentials of the leader, and of every thread that has none of its own.
    pub creds: CredsImage,
    /// System-call filters of its threads.
    pub seccomp: SeccompImage,
    /// `prlimit`: resource, soft, hard.
    pub limits: Vec<(u32, u64, u64)>,
    /// Working directory, root, umask.
    pub fs: FsImage,
    /// Open files.
    pub files: FilesImage,
    /// Settings and facts that have no structure of their own.
    pub misc: MiscImage,
    /// Resources that the process shares with earlier processes of the image.
    pub shares: shares::SharesImage,
    /// Stops of the process that its parent has or has not heard of.
    pub report: reports::ReportImage,
    /// Other settings of the process.
    pub traits: process_settings::ProcessTraits,
    /// Additions to format 7, which has no room for them. They are encoded apart from the rest.
    #[serde(skip)]
    pub supplement: SupplementImage,
}

/// A child that has ended and that its parent has not waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZombieImage {
    /// Its PID.
    pub pid: i32,
    /// Its process group.
    pub pgid: i32,
    /// Its session.
    pub sid: i32,
    /// Raw status of wait(2).
    pub status: i32,
    /// The signal by which the child has told its parent of its end; 0: none.
    pub exit_signal: i32,
    /// The parent's thread that has it as a child, by its TID.
    pub parent_tid: i32,
}

/// One thread.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadImage {
    /// TID in the namespace where it was read.
    pub tid: i32,
    /// `struct user_regs_struct` (27 words) as at an event stop: an interrupted call has the kernel's own code as its
    /// result (`ERESTARTSYS` and the like).
    pub regs: Vec<u64>,
    /// Rest of the interrupted call's relative time-out, ns, where the kernel kept it (`ERESTART_RESTARTBLOCK`).
    /// Elsewhere the registers hold it.
    pub wait_left_ns: Option<u64>,
    /// `NT_X86_XSTATE` as it is.
    #[serde(with = "sparse")]
    pub xstate: Vec<u8>,
    /// Blocked signals.
    pub sigmask: u64,
    /// `struct rseq` registration: address, length, signature; address 0: none.
    pub rseq: RseqImage,
    /// Robust futex list: head, length.
    pub robust_list: (u64, u64),
    /// `set_tid_address`.
    pub clear_child_tid: u64,
    /// `stack_t` as the kernel gives it: sp, flags, size.
    pub altstack: (u64, u32, u64),
    /// Signals pending on this thread alone, oldest first: `siginfo_t`, 128 bytes each.
    pub pending: Vec<Vec<u8>>,
    /// Name (`comm`).
    pub comm: Vec<u8>,
    /// Scheduling policy and parameters (`sched_getattr`, as it is).
    #[serde(with = "serde_bytes")]
    pub sched: Vec<u8>,
    /// CPU affinity, one bit a CPU. Not applied on a host, or if it is empty.
    #[serde(with = "serde_bytes")]
    pub affinity: Vec<u8>,
    /// `PR_GET_TIMERSLACK`, ns.
    pub timer_slack_ns: u64,
    /// `ioprio_get`.
    pub ioprio: u32,
    /// `PR_GET_PDEATHSIG`.
    pub pdeathsig: u32,
    /// Credentials, where they differ from the leader's.
    pub creds: Option<CredsImage>,
    /// `PR_GET_SECCOMP`: 0 none, 1 strict, 2 filters.
    pub seccomp_mode: u8,
    /// Its filters, oldest first: indices into [`SeccompImage::filters`].
    pub seccomp_filters: Vec<u32>,
    /// Resources that the thread does not share with its process.
    pub apart: shares::UnsharedImage,
    /// Other settings of the thread.
    pub traits: process_settings::ThreadTraits,
}

/// Limit on the filters of one thread. The kernel allows a few hundred (`MAX_INSNS_PER_PATH`).
pub const MAX_FILTERS: usize = 4096;

/// System-call filters of a process (seccomp(2)).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeccompImage {
    /// Filters, each program once.
    pub filters: Vec<FilterImage>,
    /// The filters were installed with `SECCOMP_FILTER_FLAG_SPEC_ALLOW`, as far as can be seen.
    pub spec_allow: bool,
}

/// One system-call filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterImage {
    /// `struct sock_filter`, 8 bytes each.
    #[serde(with = "serde_bytes")]
    pub program: Vec<u8>,
    /// `SECCOMP_FILTER_FLAG_LOG`.
    pub log: bool,
}

/// Signals of the whole process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignalsImage {
    /// Signal 1 to 64: handler, flags, restorer, mask (`struct kernel_sigaction`).
    pub actions: Vec<[u64; 4]>,
    /// Signals pending on the process, oldest first: `siginfo_t`, 128 bytes each.
    pub pending: Vec<Vec<u8>>,
    /// The signal that has stopped the process (a group stop). The process is restored stopped.
    pub stopped_by: Option<u8>,
}

/// Timers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimersImage {
    /// `ITIMER_REAL`, `_VIRTUAL`, `_PROF`: interval and remainder, microseconds.
    pub itimers: [(u64, u64); 3],
    /// POSIX timers.
    pub posix: Vec<PosixTimer>,
}

/// One POSIX timer (`timer_create`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PosixTimer {
    /// The kernel's id, which a restore keeps (`PR_TIMER_CREATE_RESTORE_IDS`, or creation in order).
    pub id: i32,
    /// Clock.
    pub clock: i32,
    /// `sigev_notify`.
    pub notify: i32,
    /// Signal.
    pub signo: i32,
    /// `sigev_value`.
    pub value: u64,
    /// For `SIGEV_THREAD_ID`: the TID.
    pub tid: i32,
    /// Interval, ns.
    pub interval_ns: u64,
    /// Remainder, ns; 0: disarmed.
    pub value_ns: u64,
    /// Overrun of the last expiration that was delivered (timer_getoverrun(2)).
    pub overrun: i32,
    /// Expiration time on the timer's clock, ns. `None` if only the remainder counts: for clocks of CPU time, and for
    /// a timer of `CLOCK_REALTIME` that was not set to a time of day.
    pub due_ns: Option<u64>,
    /// The thread whose CPU time the timer counts, if that is the time of the thread that created it; else 0.
    pub owner: i32,
}

/// Working directory, root, umask.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FsImage {
    /// Path of the working directory.
    pub cwd: Vec<u8>,
    /// The working directory has been removed.
    pub cwd_deleted: bool,
    /// Path of the root (`/` unless chrooted).
    pub root: Vec<u8>,
    /// umask.
    pub umask: u32,
}

/// Settings and facts of a process that have no structure of their own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MiscImage {
    /// `personality`.
    pub personality: u32,
    /// `PR_GET_DUMPABLE`.
    pub dumpable: u32,
    /// `PR_GET_CHILD_SUBREAPER`.
    pub child_subreaper: bool,
    /// `/proc/PID/oom_score_adj`.
    pub oom_score_adj: i32,
    /// Host name and domain name that the process sees (UTS namespace).
    pub utsname: (Vec<u8>, Vec<u8>),
    /// `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME` when the process was read, ns.
    pub clocks_ns: (u64, u64),
    /// Kernel release, for the record.
    pub kernel: String,
    /// The CPU of the node where the process was read.
    pub cpu: cpu::CpuImage,
    /// Registrations for membarrier(2): `MEMBARRIER_CMD_REGISTER_*`.
    pub membarrier: u32,
}
