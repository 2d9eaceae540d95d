//! Tests of the home file system, with both of its ends in one process.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use std::process::Command;

/// Runs the rest of a test in a process of its own. Counts of requests, signals and limits belong to a whole process.
macro_rules! in_own_process {
    () => {
        if crate::has_run_apart() {
            return;
        }
    };
}

mod contents;
mod copies;
mod frames;
mod handles;
mod jobcontrol;
mod leases;
mod lost_data;
mod mapped;
mod places;
mod programs;
mod ramfs;
mod rights;
mod scripts;
mod strangers;
mod streams;
mod support;
mod trees;

/// Runs the test of this thread in a new process. `false`: this is that process.
fn has_run_apart() -> bool {
    const IS_APART: &str = "HOMEFS_TEST_APART";
    if std::env::var_os(IS_APART).is_some() {
        return false;
    }
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command.args(["--exact", std::thread::current().name().expect("the test's name"), "--nocapture"]);
    // `/tmp` is often a tmpfs, and some tests need the inode numbers and the times of the root's disk.
    let own =
        tempfile::tempdir_in(std::env::var_os("TMPDIR").unwrap_or("/var/tmp".into())).expect("a folder");
    fs::set_permissions(&own, PermissionsExt::from_mode(0o1777)).expect("for all");
    let ran = command.env(IS_APART, "yes").env("TMPDIR", own.path()).output().expect("this program runs");
    eprint!("{}", String::from_utf8_lossy(&ran.stderr));
    let said = String::from_utf8_lossy(&ran.stdout);
    // The quotes keep the other runner's summary out of the sum of all tests.
    assert!(ran.status.success() && said.contains(" 1 passed"), "{}: {said:?}", ran.status);
    true
}
