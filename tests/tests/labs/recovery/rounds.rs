//! Tests moves that fail in one of their rounds. In every round, the job must stay at work where it was.
//!
//! `FAULT_ROUNDS=all` tests each fault in each round. By default, each fault happens in one round.

use std::fs;
use std::time::{Duration, Instant};
use systest::build::binaries;
use systest::lab::Lab;

/// MiB that have come to node 2 in the first round, the second one and the freeze. The victim has 16 MiB and writes to
/// all of it in each round: only the first 4 MiB are sent before they are written to again, and the freeze has all.
const ROUNDS: [u64; 3] = [2, 6, 14];

/// A fault in the middle of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Packets vanish without any error.
    LinkCut,
    ShepherdKilled,
    /// The guest is killed, as by the kernel when the target is out of memory.
    GuestKilled,
    /// Home cannot record that the job has left.
    DiskFull,
}

const FAULTS: [Fault; 4] = [Fault::ShepherdKilled, Fault::LinkCut, Fault::GuestKilled, Fault::DiskFull];

/// Moves the job to node 2, which must fail. Calls `during` when so many MiB have arrived there.
fn fails(lab: &Lab, pid: i64, mib: u64, during: impl FnOnce()) -> String {
    let moving = lab.begin_move("w", "node2 --no-post-copy", mib);
    during();
    let moved = moving.end();
    assert_ne!(moved.status, 0, "the move cannot have succeeded: {}", moved.stdout);
    assert!(moved.stderr.contains("why:") && moved.stderr.contains("next:"), "{}", moved.stderr);
    assert_eq!(lab.place("w"), "node1", "it is at its source");
    let status = lab.sh("node1", &format!("cat /proc/{pid}/status")).ok();
    assert!(status.contains("TracerPid:\t0\n") && !status.contains("State:\tT"), "{status}");
    moved.stderr
}

fn happens(lab: &Lab, pid: i64, fault: Fault, mib: u64) {
    if fault == Fault::DiskFull {
        // A shepherd that runs already would not see the new mount.
        lab.await_gone(&["node1"], " shepherd ");
        let fill = "cd /run/migd && mkdir -p away && { mountpoint -q away || mount -t tmpfs -o size=64k full away; } && head -c 1M /dev/zero > away/full";
        assert!(lab.sh("node1", fill).stderr.contains("No space left"), "it is full");
    }
    let why = fails(lab, pid, mib, || match fault {
        Fault::LinkCut => drop(lab.verb("partition", &["node2"]).ok()),
        Fault::ShepherdKilled => lab.kill_host_shepherds("node2"),
        Fault::GuestKilled => drop(lab.sh("node2", "pkill -9 -f '[s]hepherd guest-init'").ok()),
        // The disk is full already.
        Fault::DiskFull => {}
    });
    println!("{fault:?} after {mib} MiB: {}", why.lines().find(|line| line.contains("why:")).unwrap_or(""));
    match fault {
        Fault::LinkCut => {
            lab.verb("heal", &[]).ok();
            lab.await_up("node1", 3);
        }
        Fault::DiskFull => drop(lab.sh("node1", "rm /run/migd/away/full").ok()),
        Fault::ShepherdKilled | Fault::GuestKilled => {}
    }
    lab.await_gone(&["node2"], " shepherd ");
}

#[test]
fn a_fault_in_any_round_leaves_the_job_at_its_source() {
    let lab = still_lab!(3, "--bandwidth", "40mbit");
    fs::copy(binaries().join("examples/victim"), lab.srv("node1", "victim")).expect("copied");
    let job = lab.start("node1", "exec mosrun -J w /srv/victim busy-writer /srv");
    let pid = lab.await_job("node1", "w");
    lab.await_file("ready");
    let all = std::env::var("FAULT_ROUNDS").is_ok_and(|which| which == "all");
    for (n, fault) in FAULTS.into_iter().enumerate() {
        for (round, mib) in ROUNDS.into_iter().enumerate() {
            if all || round == n % ROUNDS.len() {
                happens(&lab, pid, fault, mib);
            }
        }
    }
    lab.migrate("w", "node2");
    lab.put("go", b"");
    // The victim has compared everything that it ever wrote.
    job.end().ok();
}

/// On a slow link, a round takes minutes, in which only pages are sent.
#[test]
fn a_round_may_take_long() {
    let lab = still_lab!(2);
    lab.set("keep_memory_ms=0");
    let job = lab.start_job("w", "exec mosrun -J w moslab __victim 24 random --tick 2000 > /srv/out");
    lab.await_text("out", "ready");
    lab.migrate("w", "node2");
    // 24 MiB take 25 s at this rate: longer than any step of a move may take.
    lab.set("migration_bandwidth=1000000");
    let begun = Instant::now();
    lab.migrate("w", "home");
    assert!(begun.elapsed() > Duration::from_secs(22), "it went faster than allowed");
    lab.sh("node1", "pkill -TERM -f '[_]_victim'").ok();
    assert_eq!(job.end().status, 0);
    assert!(lab.read("out").contains("\"wrong\":null"), "a page is not what it was");
}

/// A program that writes a byte into each page of half of its memory, again and again. At the end it knows what all of
/// its memory must be.
const SCRIBBLER: &str = include_str!("../../../programs/recovery/rounds/scribbler.py");

#[test]
fn of_what_is_sent_again_only_changes_go_over_the_link() {
    let lab = still_lab!(2, "--bandwidth", "400mbit");
    lab.put("scribbler.py", SCRIBBLER);
    let job = lab.start_job("w", "cd /srv && exec mosrun -J w python3 scribbler.py");
    lab.await_file("ready");
    for to in ["node2", "home"] {
        let report = lab.migrate_report("w", &format!("{to} --no-post-copy"));
        let mib = |name: &str| report[name].as_u64().expect(name) >> 20;
        let (all, sent) = (mib("bytes"), mib("wire_bytes"));
        println!("to {to}: {sent} of {all} MiB went over the link");
        if to == "node2" {
            // The job's memory does not compress. On the way home, most of it is there already.
            assert!(all > 88 && sent < 64 + (all - 64) / 2, "{sent} of {all} MiB went over the link");
        }
    }
    lab.put("go", b"");
    assert_eq!(job.end().ok(), "True\n");
}

#[test]
fn a_small_process_that_stands_for_its_move_is_compressed_on_a_slow_link() {
    let lab = lab!(2, "--bandwidth", "10mbit", "--cpus-per-node", "0");
    let keeps = "$text .= qq(a line of a table, number $_\\n) for 1..200000; mkdir q(ready); select undef, undef, undef, 0.05 until -e q(go); print $text";
    let job = lab.start("node1", &format!("cd /srv && mosrun -J w perl -e '{keeps}' >out && cksum <out"));
    lab.await_file("ready");
    let report = lab.migrate_report("w", "node2 --stop");
    let [all, sent] = ["bytes", "wire_bytes"].map(|name| report[name].as_u64().expect(name));
    assert!(sent < all / 2, "{sent} of {all} bytes went over the link");
    let wanted = lab.sh("node1", &format!("cd /srv && touch go && perl -e '{keeps}' | cksum")).ok();
    assert_eq!(job.end().ok(), wanted);
}
