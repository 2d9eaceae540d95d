//! Moves a user's job that has as much as its limits allow, or has raised them away.

use crate::steps::{await_step, go_on, start, tour, toured};

const JOB: &str = include_str!("../../../programs/identity/tight_limits/job.py");

#[test]
fn a_job_at_its_limits_goes_out_and_comes_home() {
    let lab = still_lab!(3);
    lab.sh("node3", "prlimit --nofile=1024:1024 --pid $(pgrep -ox migd)").ok();
    assert_eq!(toured(&lab, JOB, &["node2", "node1", "node2", "node1", "node3 --stop", "node1"]), "42\n");
}

/// The `configure` of many GNU programs makes such directories, of which `/proc` shows no path.
#[test]
fn files_below_the_longest_path_stay_open() {
    let lab = still_lab!(3);
    let job = start(&lab, include_str!("../../../programs/identity/tight_limits/longest_path.py"));
    tour(&lab, &["node2", "node3", "node1"]);
    await_step(&lab, "3");
    lab.sh("node1", "migrate job:away node2").complains("File name too long");
    go_on(&lab, "3");
    assert_eq!(job.end().ok(), "kept 16\n");
}

#[test]
fn a_family_may_have_more_descriptors_than_its_host_and_full_pipes() {
    let lab = still_lab!(3);
    lab.sh("node2", "prlimit --nofile=1024:1024 --pid $(pgrep -ox migd)").ok();
    let program = include_str!("../../../programs/identity/tight_limits/many_descriptors.py");
    assert_eq!(toured(&lab, program, &["node2", "node3", "node1"]), "{8} {1}\n");
}
