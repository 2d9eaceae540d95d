//! Makes, traces, schedules and awaits processes and threads.

pub mod exclusive_cpus;
pub mod exit_status;
pub mod fork;
pub mod kcmp;
pub mod next_pid;
pub mod ptrace;
pub mod rlimit;
pub mod sched;
pub mod sigpipe;
pub mod spawn;
pub mod task_events;
pub mod thread_kick;
pub mod time_namespace;
pub mod wait;
