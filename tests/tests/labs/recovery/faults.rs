//! Tests moves in whose middle something dies. The job must go on at its source with nothing lost, and the next move
//! must work.

use crate::steps;
use systest::lab::{Lab, report, wait_until};
use systest::{skip, worker};

const MIB: u32 = 192;
const STEPS: u32 = 600;

/// A lab with a link so slow that a move takes seconds, and with the worker's source on node 1.
fn slow_lab() -> Lab {
    let lab = Lab::still(3, &["--bandwidth", "400mbit"]);
    worker::install(&lab);
    // Without retained memory, a job that comes home brings all of its memory.
    lab.set("keep_memory_ms=0");
    lab
}

/// Starts the worker and a move to node 2, and calls `during` in the middle of that move.
fn in_mid_move(lab: &Lab, during: impl FnOnce(i64)) {
    let job = lab.start("node1", &format!("mosrun -J w {}", worker::command(MIB, STEPS, 0.02)));
    let pid = lab.await_job("node1", "w");
    worker::await_filled(lab, pid, MIB);
    // 192 MiB at 400 Mbit/s take four seconds.
    let moving = lab.begin_move("w", "node2", 32);
    during(pid);
    let moved = moving.end();
    assert_ne!(moved.status, 0, "the move cannot have succeeded: {}", moved.stdout);
    assert!(!moved.stderr.is_empty(), "a failed move says why");
    let process = lab.job("node1", "w").expect("the job goes on");
    assert_eq!(process["node"], "node1", "it is at its source");
    assert!(job_runs(lab, pid), "it runs there");
    let third = lab.sh("node1", "migrate job:w node3");
    assert_eq!(third.status, 0, "the next move works: {}", third.stderr);
    let wanted = worker::end(lab, MIB, STEPS);
    assert_eq!(job.end().ok(), wanted);
}

/// Whether the job runs or sleeps, and is neither stopped nor traced.
fn job_runs(lab: &Lab, pid: i64) -> bool {
    let status = lab.sh("node1", &format!("cat /proc/{pid}/status")).ok();
    status.contains("TracerPid:\t0\n") && !status.contains("State:\tT")
}

#[test]
fn the_targets_daemon_is_killed() {
    require_labs!();
    let lab = slow_lab();
    in_mid_move(&lab, |_| {
        // This kills all of migd on the target, including its shepherds.
        lab.sh("node2", "kill -9 $(pidof migd)").ok();
    });
}

#[test]
fn the_target_node_is_killed() {
    require_labs!();
    let lab = slow_lab();
    in_mid_move(&lab, |_| {
        lab.verb("kill", &["node2"]).ok();
    });
    lab.verb("restart", &["node2"]).ok();
    lab.await_up("node1", 3);
}

#[test]
fn homes_shepherd_is_killed_in_the_middle_of_a_move() {
    require_labs!();
    let lab = slow_lab();
    in_mid_move(&lab, |pid| lab.kill_home_shepherd(pid));
}

#[test]
fn homes_shepherd_is_killed_while_the_job_is_away() {
    let lab = lab!(2);
    // A child and an orphan are born away. Their deputies hold the job's output open.
    let script = "until [ -e /srv/go ]; do sleep 0.02; done; (sleep 1000 &); sleep 1000; true";
    let job = lab.start("node1", &format!("mosrun -J away sh -c '{script}'; echo $?"));
    let pid = lab.await_job("node1", "away");
    lab.migrate("away", "node2");
    let deputies = "touch /srv/go; pgrep -cxf 'sleep 1000'";
    wait_until("their deputies", || lab.sh("node1", deputies).stdout == "2\n");
    lab.kill_home_shepherd(pid);
    lab.await_log("shepherd has died");
    lab.sh("node1", &format!("migrate {pid} home")).complains("its shepherd has died");
    // The guest cannot outlive home's shepherd, and nobody must wait for a guest that is gone.
    assert_eq!(job.end().ok(), "121\n");
    ["sleep 1000", "migd shepherd"].iter().for_each(|words| lab.await_gone(&["node1", "node2"], words));
    the_next_job_moves(&lab);
}

/// A shepherd that waits for its own file system when it is killed would wait for ever, if its guard is killed too.
#[test]
fn all_of_migd_is_killed_while_the_host_looks_at_a_guests_descriptors() {
    const PROGRAM: &str = include_str!("../../../programs/recovery/faults/asks.py");
    let lab = lab!(2, "--cpus-per-node", "0");
    if lab.sh("node1", "command -v bindfs").status != 0 {
        return skip("there is no bindfs here");
    }
    lab.put("asks.py", PROGRAM);
    // On this file system every close(2) of a descriptor's copy is a question to home.
    let _served = lab.start("node1", "cd /srv && mkdir plain bound && exec bindfs -f plain bound");
    lab.until("node1", "grep /srv/bound /proc/mounts");
    let job = lab.start_job("j", "mosrun -J j python3 /srv/asks.py; echo $?");
    lab.until("node1", "migrate job:j node2");
    lab.put("go", b"");
    lab.await_file("asks");
    lab.sh("node1", "kill -STOP $(pgrep -f '[s]hepherd home'); sleep 0.5").ok();
    // The guard goes first, so that it has no time to act.
    lab.sh("node2", "kill -9 $(pgrep -f '[s]hepherd guest-init' | head -1) $(pgrep -f '[s]hepherd host')")
        .ok();
    wait_until("the shepherd's end", || !lab.sh("node2", "ps -eLo comm").stdout.contains("supervisor"));
    lab.sh("node1", "kill -CONT $(pgrep -f '[s]hepherd home')").ok();
    assert_eq!(job.end().ok(), "121\n");
}

/// Starts a worker that runs at `to` while most of its memory is still at `from`, and calls `during` then.
fn in_post_copy(lab: &Lab, from: &str, to: &str, during: impl FnOnce(i64)) {
    let job = lab.start("node1", &format!("mosrun -J w {}; echo $?", worker::command(MIB, STEPS, 0.02)));
    let pid = lab.await_job("node1", "w");
    worker::await_filled(lab, pid, MIB);
    if from != "node1" {
        lab.migrate("w", from);
    }
    // At this rate, the memory takes longer than any wait of the test.
    lab.set("migration_bandwidth=1000000");
    let moving = lab.start("node1", &format!("migrate --post-copy job:w {to}"));
    wait_until("it to run there", || {
        let seen = lab.json("node1", "mosmon --json");
        seen["migrations"].as_array().expect("a list").iter().any(|one| one["phase"] == "post-copy")
    });
    during(pid);
    // No second copy could go on, so the parent learns that the job is dead.
    let ran = job.end();
    // A process that lacks memory can make no call, so at home it is killed.
    let status = if to == "node1" { "137\n" } else { "121\n" };
    assert!(ran.stdout.ends_with(status), "{}{}", ran.stdout, ran.stderr);
    let _ = moving.end();
    lab.set("migration_bandwidth=0");
}

fn the_next_job_moves(lab: &Lab) {
    let job =
        lab.start_away("next", "mosrun -J next sh -c 'until rm /srv/moved; do sleep 0.1; done'; echo $?");
    lab.put("moved", "");
    assert_eq!(job.end().ok(), "0\n");
}

#[test]
fn the_host_is_lost_while_memory_still_comes() {
    require_labs!();
    let lab = slow_lab();
    for (from, to) in [("node1", "node2"), ("node2", "node1")] {
        in_post_copy(&lab, from, to, |_| {
            lab.verb("kill", &["node2"]).ok();
        });
        lab.verb("restart", &["node2"]).ok();
        lab.await_up("node1", 3);
        the_next_job_moves(&lab);
    }
}

/// Without the job's end, missing pages would be zeros, and nobody would notice.
#[test]
fn homes_shepherd_is_killed_while_memory_still_comes_home() {
    require_labs!();
    let lab = slow_lab();
    in_post_copy(&lab, "node2", "node1", |pid| lab.kill_home_shepherd(pid));
    lab.await_gone(&["node1", "node2"], " shepherd ");
    the_next_job_moves(&lab);
}

/// Pages that have not come yet are also missing in the child. After the fork, each process has its own.
#[test]
fn a_job_forks_while_memory_still_comes_home() {
    require_labs!();
    const PROGRAM: &str = include_str!("../../../programs/recovery/faults/forks.py");
    let lab = slow_lab();
    lab.put("forks.py", PROGRAM);
    let job = lab.start("node1", "mosrun -J f python3 /srv/forks.py");
    let pid = lab.await_job("node1", "f");
    lab.await_file("ready");
    lab.migrate("f", "node2");
    let moving = lab.start("node1", "migrate --post-copy --json job:f home");
    wait_until("it to run at home", || job_runs(&lab, pid));
    lab.put("go", b"");
    assert_eq!(job.end().ok(), "0 True\n");
    let report = report(&moving.end().ok());
    assert!(report["post_copy"]["pages"].as_u64() > Some(10_000), "{report}");
}

#[test]
fn a_way_home_is_given_up_while_pages_are_missing() {
    let lab = still_lab!(3);
    let program = r#"
memory, turn = bytearray(16 << 20), 0
wait("0")
while not os.path.exists("end.on"):
    assert set(memory[::4096]) == {turn}
    memory[::4096] = [turn := (turn + 1) % 256] * 4096
"#;
    let job = steps::start(&lab, program);
    steps::tour(&lab, &["node2"]);
    for how in ["--dry-run", "--dry-run", ""] {
        steps::expect_at(&lab, "0", "node2");
        lab.sh("node1", &format!("timeout -s KILL 120 migrate {how} --post-copy job:away home")).ok();
    }
    steps::go_on(&lab, "end");
    job.end().ok();
}
