//! Builds the Debian package from the commands under test, and tries it on bare machines with `tests/debian`.

use std::path::Path;
use std::process::Command;
use systest::skip;

/// The status of `tests/debian` where its containers cannot run.
const CANNOT_RUN: i32 = 77;

#[test]
#[ignore = "long"]
fn the_package_takes_bare_machines_to_a_moved_job_and_back_to_bare() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the source tree");
    if !Path::new("/usr/bin/dpkg-shlibdeps").exists() {
        return skip("dpkg-dev is not installed; tests/setup --long installs it");
    }
    let binaries = systest::build::binaries();
    let mut build = Command::new(source.join("tools/debian/build"));
    let built = build.arg(binaries).arg(binaries.join("debian")).output().expect("runs");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    let package = String::from_utf8(built.stdout).expect("a path");

    let mut trial = Command::new(source.join("tests/debian"));
    let tried = trial.arg(package.trim()).arg(binaries.join("../programs/debian")).output().expect("runs");
    let (story, errors) = (String::from_utf8_lossy(&tried.stdout), String::from_utf8_lossy(&tried.stderr));
    if tried.status.code() == Some(CANNOT_RUN) {
        return skip(errors.lines().last().unwrap_or_default());
    }
    println!("{story}");
    assert!(tried.status.success() && story.contains("all is right"), "{errors}");
}
