//! Errors of a traced process.

use nix::errno::Errno;

/// The reason why a traced process could not be handled. Each variant says whether the process still runs.
#[derive(Debug, thiserror::Error)]
pub enum TraceeError {
    /// A kernel call failed. The process runs or stands as it was.
    #[error("{operation} on task {tid} failed: {errno}")]
    Kernel {
        /// The operation that failed.
        operation: &'static str,
        /// TID of the task.
        tid: i32,
        /// The kernel's error.
        errno: Errno,
    },
    /// The process (or this thread of it) ended while it was being handled.
    #[error("task {tid} ended while it was being handled")]
    Died {
        /// TID of the task.
        tid: i32,
    },
    /// A thread did not stop in time (uninterruptible sleep, vfork). The process goes on.
    #[error("thread {tid} did not stop within {millis} ms: it is {doing}")]
    WontStop {
        /// TID of the thread.
        tid: i32,
        /// How long the tracer waited.
        millis: u64,
        /// The state of the thread, in words.
        doing: String,
    },
    /// Another process traces it. The process is untouched.
    #[error("process {pid} is traced by process {tracer} (a debugger or strace)")]
    Traced {
        /// PID of the process.
        pid: i32,
        /// PID of its tracer.
        tracer: i32,
    },
    /// The process does not allow what was to be done with it. For example, it has no room for the stub.
    #[error("process {pid}: {what}")]
    Unfit {
        /// PID of the process.
        pid: i32,
        /// The reason in words.
        what: &'static str,
    },
    /// An injected system call did not come back as it should. The state of the process is unknown.
    #[error("injected system call {nr} in task {tid} did not return after {stops} stops")]
    Runaway {
        /// TID of the task.
        tid: i32,
        /// Number of the call.
        nr: i64,
        /// Number of stops that were seen.
        stops: u32,
    },
    /// An injected system call failed.
    #[error("{operation} inside task {tid} failed: {errno}")]
    Inside {
        /// The operation that failed.
        operation: &'static str,
        /// TID of the task.
        tid: i32,
        /// The kernel's error.
        errno: Errno,
    },
}

impl TraceeError {
    /// From a ptrace-like call: `ESRCH` means that the task is gone.
    pub fn kernel(operation: &'static str, tid: i32, errno: Errno) -> Self {
        match errno {
            Errno::ESRCH | Errno::ECHILD => TraceeError::Died { tid },
            errno => TraceeError::Kernel { operation, tid, errno },
        }
    }
}

/// [`TraceeError::kernel`] for `map_err`.
pub(super) fn failed(operation: &'static str, tid: i32) -> impl FnOnce(Errno) -> TraceeError {
    move |errno| TraceeError::kernel(operation, tid, errno)
}
