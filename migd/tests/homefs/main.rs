//! Tests of the home file system, with both of its ends in one process.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex, Weak};

use tempfile::TempDir;

/// Runs the rest of a test in a process of its own. Counts of requests, signals and limits belong to a whole process.
macro_rules! in_own_process {
    () => {
        if crate::has_run_apart() {
            return;
        }
    };
}

mod changes;
mod figures;
mod frames;
mod glimpses;
mod handles;
mod jobcontrol;
mod leases;
mod mapped;
mod new_files;
mod places;
mod programs;
mod scripts;
mod spares;
mod streams;
mod support;
mod trees;
mod twins;
mod walks;

/// Runs the test of this thread in a new process. `false`: this is that process.
fn has_run_apart() -> bool {
    const IS_APART: &str = "HOMEFS_TEST_APART";
    if std::env::var_os(IS_APART).is_some() {
        return false;
    }
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command.args(["--exact", std::thread::current().name().expect("the test's name"), "--nocapture"]);
    let (_all, own) = temporary_folder();
    let ran = command.env(IS_APART, "yes").env("TMPDIR", own).output().expect("this program runs");
    eprint!("{}", String::from_utf8_lossy(&ran.stderr));
    let said = String::from_utf8_lossy(&ran.stdout);
    // The quotes keep the other runner's summary out of the sum of all tests.
    assert!(ran.status.success() && said.contains(" 1 passed"), "{}: {said:?}", ran.status);
    true
}

/// A folder for one test's temporary files, and the folder above it. All are made before any is used, as a change of a folder on a
/// test's path would add to the requests that the test counts.
fn temporary_folder() -> (Arc<TempDir>, PathBuf) {
    const MOST_TESTS: usize = 128;
    static GIVEN: Mutex<(Weak<TempDir>, usize)> = Mutex::new((Weak::new(), 0));
    let mut given = GIVEN.lock().expect("no panic holds it");
    let all = given.0.upgrade().unwrap_or_else(|| {
        // `/tmp` is often a tmpfs, and some tests need the inode numbers and the times of the root's disk.
        let all = tempfile::tempdir_in(std::env::var_os("TMPDIR").unwrap_or("/var/tmp".into()))
            .expect("a temporary folder");
        for one in (0..MOST_TESTS).map(|number| all.path().join(number.to_string())) {
            fs::create_dir(&one)
                .and_then(|()| fs::set_permissions(&one, PermissionsExt::from_mode(0o1777)))
                .expect("made");
        }
        Arc::new(all)
    });
    let own = all.path().join(given.1.to_string());
    *given = (Arc::downgrade(&all), given.1 + 1);
    (all, own)
}
