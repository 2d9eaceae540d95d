//! Memberships of a process on its machine: its login and its control groups.

use super::harness::{Case, can_run, installed, skip_this};
use crate::common::wait::until;
use crate::files::open_files::{prepared, survives};
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;

/// A process that had no login may get one from the kernel (pam_loginuid(8)).
#[test]
fn the_login_that_audits_name() {
    if fs::metadata("/proc/self/loginuid").is_err() {
        return skip_this("this kernel has no audits");
    }
    survives(
        r#"
try: open("/proc/self/loginuid", "w").write("1234")
except OSError: pass
login = open("/proc/self/loginuid").read()
pause()
check("login", open("/proc/self/loginuid").read(), login)
"#,
    );
}

/// Mount point of the control groups of version 2.
fn groups() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    let words = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    words.into_iter().find(|words| words.get(2) == Some(&"cgroup2")).map(|words| PathBuf::from(words[1]))
}

/// A control group that is removed with the test.
struct Group(PathBuf);

impl Drop for Group {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

#[test]
fn a_control_group_that_is_gone() {
    if !can_run() || !installed("python3") {
        return;
    }
    let name = format!("migckpt-test-{:x}", RandomState::new().hash_one(0));
    let group = groups().map(|all| Group(all.join(name)));
    let Some(group) = group.filter(|group| fs::create_dir(&group.0).is_ok()) else {
        return skip_this("no control group can be made");
    };
    let case = Case::new();
    let mut running = prepared(&case, "pause()");
    let pid = running.pid();
    fs::write(group.0.join("cgroup.procs"), pid.to_string()).expect("enters it");
    case.dump(&mut running);
    let mut restored = case.restore();
    case.await_restored(pid);
    let now = fs::read_to_string(format!("/proc/{pid}/cgroup")).expect("its groups");
    assert!(now.contains("migckpt-test-"), "it is in its group again: {now}");
    drop(restored);
    // The kernel releases a group when its last process has been waited for.
    until("the group to be free", || fs::remove_dir(&group.0).is_ok());
    restored = case.restore();
    case.await_restored(pid);
    let said = case.finish(restored);
    assert!(said.contains("its control groups are gone") && said.contains("migckpt-test-"), "{said}");
}
