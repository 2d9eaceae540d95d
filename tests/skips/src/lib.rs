//! Records tests that cannot run on this machine. A skip fails `tests/run`, unless `tests/skips/allowed` expects its reason
//! on this kind of machine.

#![forbid(unsafe_code)]

use std::io::Write;

/// The environment variable that names the file in which skips are collected.
const COLLECTED_IN: &str = "SYSTEST_SKIPS";

/// Records that a test did not run, with the reason.
pub fn skip(test: &str, reason: &str) {
    let line = format!("skipped {test}: {reason}\n");
    // The test runner would capture the output of `eprint!`.
    let _ = std::io::stderr().write_all(line.as_bytes());
    if let Some(path) = std::env::var_os(COLLECTED_IN)
        && let Ok(mut file) = std::fs::OpenOptions::new().create(true).append(true).open(path)
    {
        // If this fails, the message above has been printed all the same.
        let _ = file.write_all(line.as_bytes());
    }
}

/// Records that the test of this thread did not run, with the reason. The test runner names its threads after their
/// tests.
pub fn skip_this(reason: &str) {
    skip(std::thread::current().name().unwrap_or("a test without a name"), reason);
}
