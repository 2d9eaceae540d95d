//! A job that works in memory and prints its result at the end.
//!
//! The result depends only on the arguments, so a run without moves gives the right answer.

use crate::lab::{Lab, wait_for};

/// Source of the worker.
const SOURCE: &str = r#"
import hashlib, os, sys, time
mib, steps, pause = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
# Neighbours have nothing in common that could be compressed, and no two pages are equal.
noise = memoryview(hashlib.shake_128().digest((min(mib, 16) + 1) << 20))
blocks = [bytearray(noise[(i % 16 << 20) + i // 16:][:1 << 20]) for i in range(mib)]
del noise
print("filled", mib, flush=True)
state = 1
for step in range(steps):
    state = (state * 6364136223846793005 + 1442695040888963407) % (1 << 64)
    block = blocks[(state >> 33) % mib]
    at = (state >> 20) % ((1 << 20) - 64)
    block[at:at + 64] = hashlib.sha512(bytes(block[at:at + 64]) + b"%d" % step).digest()
    time.sleep(pause)
    if step % 50 == 49:
        print("step", step, flush=True)
while sys.argv[4:] and not os.path.exists(sys.argv[4]):
    time.sleep(0.02)
total = hashlib.sha1()
for block in blocks:
    total.update(block)
print("sum", total.hexdigest(), flush=True)
"#;

/// Writes the worker's source to a node.
pub fn install(lab: &Lab, node: &str) {
    std::fs::write(lab.srv(node, "worker.py"), SOURCE).expect("node's /srv is writable");
}

/// Command line of a worker with so much memory, so many steps, and so many seconds between two steps.
/// A further word names a file for which it waits before its end.
pub fn command(mib: u32, steps: u32, pause: f64) -> String {
    format!("python3 /srv/worker.py {mib} {steps} {pause}")
}

/// Output of a worker that never moves.
pub fn expected(lab: &Lab, node: &str, mib: u32, steps: u32) -> String {
    // The pauses are left out, as they change nothing but the time.
    lab.sh(node, &command(mib, steps, 0.0)).ok()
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
