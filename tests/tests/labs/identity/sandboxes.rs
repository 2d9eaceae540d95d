//! Tests jobs that put themselves into a sandbox of landlock(7).

use crate::steps::{self, go_on, pass_at};
use std::fs;
use systest::lab::{Lab, wait_for};
use systest::skip;

/// Forbids all that the kernel can forbid, as `xz` does, but for reading one file. A step shows in the length of a file
/// that is open already.
const CONFINED: &str = include_str!("../../../programs/identity/sandboxes/confined.py");

#[test]
fn a_sandbox_holds_wherever_the_job_is() {
    require_labs!();
    if !linux::landlock::is_here() {
        return skip("this kernel has no Landlock");
    }
    let lab = Lab::still(3, &[]);
    let running = steps::start(&lab, CONFINED);
    let mut step = 0;
    let mut next = |at: &str, to: &str| {
        step += 1;
        wait_for("a step", || (fs::read(lab.srv("node1", "jobs/steps")).ok()?.len() == step).then_some(()));
        lab.await_place("away", at);
        lab.sh("node1", &format!("migrate job:away {to}")).ok();
        go_on(&lab, &step.to_string());
    };
    for (out, on) in
        [("node2", "node2"), ("node2", "node3"), ("node2 --stop", "node2"), ("node2", "node3 --stop")]
    {
        next("node1", out);
        next("node2", on);
    }
    assert_eq!(running.end().ok(), "EACCES\nEACCES\nEACCES\ndone\n");
}

#[test]
fn no_new_privs_alone_is_no_sandbox() {
    require_labs!();
    if !linux::bpf::prepare() {
        return skip("only BPF tells the two apart");
    }
    let lab = Lab::still(3, &[]);
    let running =
        steps::start(&lab, "import ctypes; ctypes.CDLL(None).prctl(38, 1, 0, 0, 0); wait('0'); wait('1')");
    steps::tour(&lab, &["node2"]);
    pass_at(&lab, "1", "node2");
    running.end().ok();
}
