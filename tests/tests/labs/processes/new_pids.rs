//! Tests that threads and processes that an ordinary user's guest makes get their numbers at a busy home.

use crate::steps::{await_step, expect_at, go_on, start, tour};
use std::process::Command;
use systest::lab::Lab;
use systest::skip;

const MAKER: &str = include_str!("../../../programs/processes/new_pids/maker.py");

/// Makes threads that last.
const STRANGER: &str = r#"python3 -c '
import _thread, os, time
_thread.stack_size(65536)
open("/srv/jobs/stranger", "w")
for _ in range(4000):
    if os.path.exists("/srv/jobs/made.on"): break
    _thread.start_new_thread(time.sleep, (600,)); time.sleep(0.0005)
'"#;

#[test]
fn new_tasks_at_home_take_no_number_of_a_job_that_comes_home() {
    require_labs!();
    if !Command::new("chrt").args(["--fifo", "1", "true"]).status().expect("chrt runs").success() {
        return skip("needs real-time priorities");
    }
    // A standstill has a time limit, which a virtual machine misses now and then. Without one, every attempt fails.
    assert!((0..3).any(|_| comes_home()));
}

fn comes_home() -> bool {
    let lab = Lab::still(3, &[]);
    let running = start(&lab, MAKER);
    tour(&lab, &["node2"]);
    let stranger = lab.start("node1", STRANGER);
    await_step(&lab, "stranger");
    go_on(&lab, "busy");
    expect_at(&lab, "made", "node2");
    let moved = lab.sh("node1", "migrate job:away home");
    assert!(moved.status == 0 || moved.stderr.contains("another task has it"), "{moved:?}");
    go_on(&lab, "made");
    running.end().ok();
    stranger.end().ok();
    moved.status == 0
}

const NEEDS_HOME: &str = r#"
import ctypes, threading
wait("0")
thread = threading.Thread(target=time.sleep, args=[600], daemon=True); thread.start()
with open("before", "w") as file: print(thread.native_id - 1, file=file)
wait("made")
ctypes.CDLL(None).setgroups(0, 0)
"#;

/// Takes the number of the guest's thread until the test goes on.
const TAKER: &str = r#"cd /srv/jobs && read before <before && until [ "$!" = $((before + 1)) ]; do
    echo $before >/proc/sys/kernel/ns_last_pid; until [ -e taken.on ]; do sleep 0.1; done &
done; : >taken; wait"#;

#[test]
fn the_user_learns_that_a_guest_waits_for_a_number() {
    let lab = still_lab!(3);
    let running = start(&lab, NEEDS_HOME);
    tour(&lab, &["node2"]);
    await_step(&lab, "made");
    let taker = lab.start("node1", TAKER);
    await_step(&lab, "taken");
    go_on(&lab, "made");
    lab.await_log("is held away");
    go_on(&lab, "taken");
    taker.end().ok();
    let ended = running.end();
    assert_eq!((ended.status, ended.stderr.matches("another task has it").count()), (0, 1), "{ended:?}");
}
