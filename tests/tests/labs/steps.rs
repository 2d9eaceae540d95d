//! Python programs that wait at named steps, where a test looks at them and moves them.

use std::fs;
use systest::lab::{Lab, Running, wait_for};

/// Has `wait(name)` in Python, which waits for [`go_on`].
pub const WAIT: &str = r#"
import os, socket, sys, time
def wait(name):
    open("/srv/jobs/" + name, "w").close()
    while not os.path.exists("/srv/jobs/" + name + ".on"): time.sleep(0.01)
"#;

pub fn await_step(lab: &Lab, name: &str) {
    lab.await_file(&format!("jobs/{name}"));
}

pub fn go_on(lab: &Lab, name: &str) {
    lab.put(&format!("jobs/{name}.on"), b"");
}

/// Starts a program as the job `away` of an ordinary user.
pub fn start(lab: &Lab, program: &str) -> Running {
    lab.put("jobs/job.py", format!("{WAIT}{program}"));
    lab.start_job("away", &format!("cd /srv/jobs && {} mosrun -J away /usr/bin/python3 job.py", as_user(lab)))
}

/// The words before a command of root's that run it as the lab's ordinary user.
pub fn as_user(lab: &Lab) -> String {
    let user = lab.user();
    format!("setpriv --reuid {user} --regid $(id -g {user}) --clear-groups")
}

/// Waits for a step, at which the job has to be on this node.
#[track_caller]
pub fn expect_at(lab: &Lab, name: &str, node: &str) {
    await_step(lab, name);
    // A job that comes home runs there before its daemon knows.
    let job = wait_for("the end of its move", || {
        Some(lab.job("node1", "away").expect("it runs")).filter(|job| job["state"] != "moving")
    });
    assert_eq!(job["node"], node, "at step {name}: {}", lab.log("node1"));
}

/// [`expect_at`], and then [`go_on`].
#[track_caller]
pub fn pass_at(lab: &Lab, name: &str, node: &str) {
    expect_at(lab, name, node);
    go_on(lab, name);
}

/// [`expect_at`], a move to another node with any options of `migrate`, and then [`go_on`].
#[track_caller]
pub fn move_at(lab: &Lab, name: &str, node: &str, to: &str) {
    expect_at(lab, name, node);
    lab.migrate("away", to);
    go_on(lab, name);
}

/// Starts a program, takes it on a [`tour`], and returns its output. It must succeed.
#[track_caller]
pub fn toured(lab: &Lab, program: &str, nodes: &[&str]) -> String {
    let running = start(lab, program);
    tour(lab, nodes);
    running.end().ok()
}

/// Moves the job at its steps `0`, `1` and so on to these nodes, each with any options of `migrate`.
/// Between the steps it has to stay where it is.
pub fn tour(lab: &Lab, nodes: &[&str]) {
    let mut at = "node1";
    for (step, to) in nodes.iter().enumerate() {
        move_at(lab, &step.to_string(), at, to);
        at = to.split(' ').next().unwrap_or(to);
    }
}

/// The PIDs of so many children, which have written them to the file `pids`.
pub fn children(lab: &Lab, count: usize) -> Vec<i64> {
    wait_for("the children", || {
        let pids = fs::read_to_string(lab.srv("node1", "jobs/pids")).ok()?;
        let pids: Vec<i64> = pids.lines().filter_map(|pid| pid.parse().ok()).collect();
        (pids.len() == count && pids.iter().all(|&pid| node_of(lab, pid).is_some())).then_some(pids)
    })
}

pub fn node_of(lab: &Lab, pid: i64) -> Option<String> {
    Some(lab.processes("node1").iter().find(|process| process["pid"] == pid)?["node"].as_str()?.into())
}

/// Runs a program, and saves and restores it at its step `0`. `prefix` stands before each command, and the script `meanwhile` runs in between.
pub fn save_and_restore(lab: &Lab, prefix: &str, program: &str, meanwhile: &str) {
    lab.put("jobs/job.py", format!("{WAIT}{program}"));
    let start =
        format!("cd /srv/jobs; {prefix} setsid /usr/bin/python3 job.py >/dev/null 2>&1 & echo $! >pid; wait");
    let running = lab.start("node1", &start);
    await_step(lab, "0");
    lab.sh("node1", &format!("cd /srv/jobs; {prefix} migckpt dump $(cat pid) --to image")).ok();
    running.end();
    lab.sh("node1", meanwhile).ok();
    go_on(lab, "0");
    lab.sh("node1", &format!("cd /srv/jobs; {prefix} migckpt restore image")).ok();
}
