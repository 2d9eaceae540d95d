//! Tests signals from home to the process group of a job whose children were just born away, and have no deputies.

use crate::io::terminal::login;
use crate::steps::{await_step, expect_at, go_on, start, tour};
use systest::lab::{Lab, wait_until};
use systest::pty::SUSPEND;

/// Counts real-time signals, which the kernel does not merge, in the parent, an old child and a new one. Signal 41 ends
/// a count. The old child has a deputy, as it has come from home.
const COUNTERS: &str = include_str!("../../../programs/processes/group_signals/counters.py");

fn await_witness(lab: &Lab, group: i64) -> String {
    lab.until("node1", &format!("pgrep -g {group} -xf mos-witness"))
}

#[test]
fn a_signal_to_the_group_reaches_each_process_once_and_others_reach_one() {
    let lab = still_lab!(3);
    let running = start(&lab, COUNTERS);
    tour(&lab, &["node2"]);
    expect_at(&lab, "away", "node2");
    let pid = lab.await_job("node1", "away");
    // A witness that somebody kills is replaced, and the job notices nothing.
    let first = await_witness(&lab, pid);
    lab.sh("node1", &format!("kill -9 {first}")).ok();
    wait_until("another witness", || await_witness(&lab, pid) != first);
    assert!(!lab.sh("node1", "mosps -a").ok().contains("witness"));
    let signals =
        format!("kill -40 -{pid}; kill -40 {pid}; kill -40 -{pid}; kill -40 -{pid}; kill -41 -{pid}");
    lab.sh(
        "node1",
        &format!("cd /srv/jobs; touch away.on; until [ -e born ]; do sleep 0.01; done; {signals}"),
    )
    .ok();
    assert_eq!(running.end().ok(), "4 3 3\n");
    wait_until("the witness' end", || lab.sh("node1", "pgrep mos-witness").status == 1);
}

/// The states on node 2 of the processes that run `sleep 1000`.
fn sleepers(lab: &Lab) -> String {
    lab.sh("node2", "ps -eo state=,args= | awk '$2 == \"sleep\" && $3 == 1000 { printf $1 }'").ok()
}

/// Waits until the job has started so many new programs.
fn start_sleepers(lab: &Lab, count: usize) {
    await_step(lab, "ready");
    lab.migrate("away", "node2");
    go_on(lab, "ready");
    wait_until("the programs", || sleepers(lab).len() == count);
}

const READY: &str = "cd /srv/jobs; touch ready; until [ -e ready.on ]; do :; done";

#[test]
fn timeout_and_kill_end_programs_that_have_just_begun() {
    let lab = still_lab!(3);
    let rules = "all: a b c d\na b c d:\n\t@sleep 1000; true\n";
    lab.put("jobs/Makefile", rules);
    // timeout(1) stays at home. A subshell of another group keeps the host from ending all with the job.
    let script = format!("{READY}; setsid tail -f /dev/null >/dev/null 2>&1 & make -j4; true");
    for signal in ["TERM", "KILL"] {
        let job = format!("exec timeout -s {signal} 1000 sh -c 'mosrun -J away sh -c \"{script}\"; true'");
        let running = lab.start("node1", &job);
        start_sleepers(&lab, 4);
        lab.sh("node1", "pkill -ALRM -x timeout").ok();
        wait_until("the programs' end", || sleepers(&lab).is_empty());
        running.end();
        lab.sh("node1", "rm /srv/jobs/ready*").ok();
        wait_until("the job's end", || {
            lab.sh("node1", "pkill -x tail");
            lab.job("node1", "away").is_none()
        });
    }
}

#[test]
fn ctrl_z_fg_and_kill_reach_programs_that_have_just_begun() {
    let lab = still_lab!(3);
    let mut terminal = login(&lab);
    terminal.press(&format!("mosrun -J away bash -c '{READY}; sleep 1000 | sleep 1000; true'\r"));
    start_sleepers(&lab, 2);
    let await_states = |wanted: &str| wait_until(wanted, || sleepers(&lab) == wanted);
    terminal.press(SUSPEND);
    terminal.expect("Stopped");
    await_states("TT");
    terminal.press("bg\r");
    await_states("SS");
    terminal.press("kill -STOP %1\r");
    await_states("TT");
    terminal.press("kill %1\r");
    await_states("");
}
