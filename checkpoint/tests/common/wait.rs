//! Waits for the states of tasks.

pub use patience::*;
use std::fs;

/// The letter of a task's state (proc_pid_stat(5)). `None`: the task is gone.
pub fn state(tid: i32) -> Option<char> {
    linux::proc::status::Stat::read(tid).ok()?.field(3)?.chars().next()
}

/// The PID of a task's tracer, or 0 if it has none. `None`: the task is gone.
pub fn tracer(tid: i32) -> Option<i32> {
    linux::proc::status::Status::read(tid).ok()?.decimal("TracerPid").map(|pid| pid as i32)
}

/// Waits until a task is in a state. A program that is still being loaded is never in `S`.
#[track_caller]
pub fn await_state(tid: i32, wanted: char) {
    assert!(comes_true(|| state(tid) == Some(wanted)), "{tid} is in state {:?}, not {wanted}", state(tid));
}

/// Waits until a task is in the system call with this number.
#[track_caller]
pub fn await_call(tid: i32, number: libc::c_long) {
    until(&format!("{tid} to be in call {number}"), || linux::proc::waits_in(tid, &[number]));
}

/// Whether a process exists, even as a zombie.
pub fn exists(pid: i32) -> bool {
    fs::exists(format!("/proc/{pid}")).unwrap_or(false)
}
