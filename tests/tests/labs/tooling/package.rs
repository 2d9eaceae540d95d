//! Builds the Debian package from the commands under test, and tries it on bare machines with `tests/debian`.

use std::path::Path;
use std::process::Command;
use systest::build::{binaries, package, source};
use systest::skip;

/// The status of `tests/debian` where its containers cannot run.
const CANNOT_RUN: i32 = 77;

#[test]
fn the_package_takes_bare_machines_to_a_moved_job_and_back_to_bare() {
    if !Path::new("/usr/bin/dpkg-shlibdeps").exists() {
        return skip("dpkg-dev is not installed; tests/setup installs it");
    }
    let mut trial = Command::new(source().join("tests/debian"));
    let tried = trial.arg(package()).arg(binaries().join("../programs/debian")).output().expect("runs");
    let (story, errors) = (String::from_utf8_lossy(&tried.stdout), String::from_utf8_lossy(&tried.stderr));
    if tried.status.code() == Some(CANNOT_RUN) {
        return skip(errors.lines().last().unwrap_or_default());
    }
    println!("{story}");
    assert!(tried.status.success() && story.contains("all is right"), "{errors}");
}
