//! Waits for conditions. The limit only ends a test that has failed, so it is long enough for the busiest machine.

use std::fs;
use std::time::{Duration, Instant};

/// Longest wait for anything.
pub const LIMIT: Duration = Duration::from_secs(240);

/// Whether a condition comes true within the [`LIMIT`].
#[must_use]
pub fn comes_true(mut holds: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + LIMIT;
    while !holds() {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(3));
    }
    true
}

/// Waits for a condition, which `what` names.
#[track_caller]
pub fn until(what: &str, holds: impl FnMut() -> bool) {
    assert!(comes_true(holds), "waited in vain for {what}");
}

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
