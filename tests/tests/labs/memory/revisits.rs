//! Tests guests that go home and come again while their host still retains their memory.

use crate::steps;
use std::time::Duration;
use systest::lab::{Lab, Running, wait_for, wait_until};
use systest::worker;

const MIB: u32 = 64;
/// Size of the worker's whole memory, bytes.
const ALL: u64 = (MIB as u64) << 20;

/// A lab without a balancer, with the worker's source on node 1.
fn lab() -> Lab {
    let lab = Lab::still(2, &[]);
    worker::install(&lab);
    lab
}

/// Starts a worker, and waits until it has filled its memory.
fn start(lab: &Lab, steps: u32) -> (Running, i64) {
    let running = lab.start("node1", &format!("mosrun -J w {}", worker::command(MIB, steps, 0.02)));
    let pid = lab.await_job("node1", "w");
    worker::await_filled(lab, pid, MIB);
    (running, pid)
}

#[track_caller]
fn end(lab: &Lab, running: Running, steps: u32) {
    let wanted = worker::end(lab, MIB, steps);
    assert_eq!(running.end().ok(), wanted);
}

#[test]
fn who_comes_again_brings_only_what_has_changed() {
    require_labs!();
    require_linux!(6, 7, "retained memory");
    const STEPS: u32 = 250;
    let lab = lab();
    let (running, pid) = start(&lab, STEPS);
    assert!(lab.migrate_bytes("w", "node2") >= ALL);
    for _ in 0..3 {
        assert!(lab.migrate_bytes("w", "home") < ALL / 4);
        // At home, the job must not be traced, and no other node may show it.
        assert!(lab.sh("node1", &format!("cat /proc/{pid}/status")).ok().contains("TracerPid:\t0\n"));
        wait_until("node 2 to show it no more", || lab.processes("node2").is_empty());
        assert!(lab.migrate_bytes("w", "node2") < ALL / 4);
    }
    lab.migrate("w", "home");
    end(&lab, running, STEPS);
    lab.await_gone(&["node1", "node2"], "migd shepherd");
}

/// Whichever process ends or restarts, the job must run on at home, and the next visit must work.
#[test]
fn who_keeps_memory_dies() {
    require_labs!();
    require_linux!(6, 7, "retained memory");
    const STEPS: u32 = 2000;
    let lab = lab();
    // The shepherds must still be there when they are to be killed.
    lab.set("keep_memory_ms=600000");
    let (mut running, pid) = start(&lab, STEPS);
    let disturbances: [(&str, &dyn Fn()); 5] = [
        ("the host's shepherd", &|| lab.kill_host_shepherds("node2")),
        ("home's shepherd", &|| lab.kill_home_shepherd(pid)),
        ("the host's daemon", &|| drop(lab.verb("restart", &["--daemon", "node2"]).ok())),
        ("home's daemon", &|| drop(lab.verb("restart", &["--daemon", "node1"]).ok())),
        ("the host", &|| drop(lab.verb("restart", &["node2"]).ok())),
    ];
    for (who, disturb) in disturbances {
        lab.await_up("node1", 2);
        lab.await_up("node2", 2);
        wait_for("the job to be known at home", || lab.job("node1", "w"));
        lab.migrate_along("w", ["node2", "home"]);
        disturb();
        assert!(running.runs(), "{who} is gone, and the job too");
        std::thread::sleep(Duration::from_millis(300));
        lab.await_up("node1", 2);
        wait_for("the job to be known at home", || lab.job("node1", "w"));
        let ran = lab.sh("node1", "migrate job:w node2");
        assert_eq!(ran.status, 0, "after the end of {who}: {}", ran.stderr);
        lab.migrate("w", "home");
    }
    end(&lab, running, STEPS);
}

#[test]
fn what_nobody_comes_back_for_is_forgotten() {
    require_labs!();
    const STEPS: u32 = 500;
    let lab = lab();
    lab.set("keep_memory_ms=1000");
    let (mut running, _) = start(&lab, STEPS);
    lab.migrate_along("w", ["node2", "home"]);
    lab.await_gone(&["node1", "node2"], "migd shepherd");
    assert!(running.runs(), "it is the worker that goes on");
    assert!(lab.migrate_bytes("w", "node2") >= ALL, "nothing was left to come back to");
    end(&lab, running, STEPS);
}

#[test]
fn a_host_keeps_nothing_of_a_program_that_has_executed_another() {
    let lab = still_lab!(3);
    let program = r#"
memory = os.urandom(64 << 20); wait("0")
os.execlp("sh", "sh", "-c", "touch 1; until [ -e 1.on ]; do sleep 0.05; done")"#;
    let job = steps::start(&lab, program);
    steps::await_step(&lab, "0");
    lab.migrate("away", "node2");
    let has_much =
        || lab.sh("node2", "cat /proc/[0-9]*/status | awk '/RssAnon/ && $2 > 65000'").stdout.contains("kB");
    assert!(has_much());
    steps::go_on(&lab, "0");
    steps::expect_at(&lab, "1", "node2");
    wait_until("the memory to go", || !has_much());
    lab.migrate("away", "home");
    steps::go_on(&lab, "1");
    job.end().ok();
}
