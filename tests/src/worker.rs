//! A job that works in memory and prints its result at the end.
//!
//! The result depends only on the arguments, so a run without moves gives the right answer.

use crate::lab::{Lab, wait_for};

/// Writes the worker's source to node 1.
pub fn install(lab: &Lab) {
    lab.put("worker.py", include_str!("../programs/worker.py"));
}

/// Command line of a worker with so much memory, so many steps, and so many seconds between two steps.
/// It lives until [`end`], however long its moves take.
pub fn command(mib: u32, steps: u32, pause: f64) -> String {
    format!("python3 /srv/worker.py {mib} {steps} {pause} /srv/end")
}

/// Lets all workers end, and returns the output of one that never moves.
pub fn end(lab: &Lab, mib: u32, steps: u32) -> String {
    // The pauses are left out, as they change nothing but the time.
    lab.sh("node1", &format!("touch /srv/end && {}", command(mib, steps, 0.0))).ok()
}

/// Waits until a worker at home has filled so much memory, and pauses. Its size alone is reached before it has written all.
#[track_caller]
pub fn await_filled(lab: &Lab, pid: i64, mib: u32) {
    wait_for("the worker's memory", || {
        let look = format!(
            "grep -q '^{} ' /proc/{pid}/syscall && grep VmRSS /proc/{pid}/status",
            libc::SYS_clock_nanosleep
        );
        let status = lab.sh("node1", &look).stdout;
        let kib: u64 = status.split_whitespace().nth(1)?.parse().ok()?;
        (kib > u64::from(mib) * 1024).then_some(())
    });
}
