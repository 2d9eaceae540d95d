//! Tests that a job finds home's machine on a host, or stays at home: accounts, core files, start times, PIDs, CPUs, the
//! kernel's name and confinement.

use crate::steps::{await_step, expect_at, go_on, tour};
use std::fs;
use systest::lab::{Lab, Running, wait_for};
use systest::memory::Limit;
use systest::require_labs;

const AS_4321: &str = "setpriv --reuid 4321 --regid 4321 --clear-groups";

fn lab() -> Lab {
    let lab = crate::steps::lab();
    fs::write(lab.srv("node1", "machine.py"), include_str!("../../programs/machine.py")).expect("written");
    lab
}

/// Starts a job of `machine.py`. `prefix` stands before `mosrun`.
fn start(lab: &Lab, prefix: &str, job: &str) -> Running {
    let running = lab.start(
        "node1",
        &format!("cd /srv/jobs; {prefix} mosrun -J away /usr/bin/python3 ../machine.py {job}"),
    );
    await_step(lab, "0");
    running
}

/// Has a node read other contents in a file.
fn cover(lab: &Lab, node: &str, path: &str, script: &str) {
    lab.sh(
        node,
        &format!("copy=$(mktemp); chmod 644 $copy; {{ {script}; }} >$copy; mount --bind $copy {path}"),
    )
    .ok();
}

fn add_account(lab: &Lab, node: &str, name: &str) {
    cover(lab, node, "/etc/passwd", &format!("cat /etc/passwd; echo {name}:x:4321:4321::/:/bin/sh"));
}

/// Expects that `migrate` and its `--explain` refuse a move in these words.
#[track_caller]
fn expect_refusal(lab: &Lab, node: &str, words: &str) {
    for options in ["--explain", ""] {
        let ran = lab.sh("node1", &format!("migrate {options} job:away {node} 2>&1"));
        assert!(ran.status == 4 && ran.stdout.contains(words), "{options}: {ran:?}");
    }
}

#[test]
fn another_person_with_the_same_number_does_not_reach_a_guest() {
    require_labs!();
    let lab = lab();
    add_account(&lab, "node1", "ada");
    add_account(&lab, "node2", "bob");
    let job = start(&lab, AS_4321, "capabilities");
    expect_refusal(&lab, "node2", "user number 4321 is ada at home, but is bob there");
    tour(&lab, &["node3"]);
    expect_at(&lab, "1", "node3");
    add_account(&lab, "node3", "eve");
    wait_for("the way home", || lab.job("node1", "away").filter(|job| job["node"] == "node1"));
    go_on(&lab, "1");
    job.end().ok();
}

#[test]
fn a_job_with_a_limit_of_its_own_stays_and_why_says_so() {
    require_labs!();
    let lab = lab();
    let job = lab.start("node1", "exec mosrun -J away -c sh -c 'while :; do :; done'");
    lab.await_job("node1", "away");
    let Some(limit) = Limit::of(job.pid().into(), 64 << 20) else {
        return skips::skip_this("needs control groups");
    };
    limit.add_tree(job.pid());
    expect_refusal(&lab, "node2", "its control group has a limit");
    assert!(lab.sh("node1", "mosctl why job:away").ok().contains("its control group has a limit"));
}

#[test]
fn a_host_that_follows_other_links_than_home_gets_no_job() {
    require_labs!();
    let lab = lab();
    let setting = "/proc/sys/fs/protected_symlinks";
    cover(&lab, "node2", setting, &format!("tr 01 10 <{setting}"));
    let _job = lab.start("node1", "exec mosrun -J away sleep 600");
    lab.await_job("node1", "away");
    expect_refusal(&lab, "node2", "fs.protected_symlinks is");
    lab.migrate("away", "node3");
}

#[test]
fn a_sandbox_of_roots_stays() {
    require_labs!();
    if !linux::landlock::is_here() || !linux::bpf::prepare() {
        return skips::skip_this("needs a kernel with Landlock, BPF and BTF");
    }
    let lab = lab();
    let job = start(&lab, "", "landlock");
    expect_refusal(&lab, "node2", "Landlock sandbox");
    go_on(&lab, "0");
    assert_eq!(job.end().ok(), "True\n");
}
