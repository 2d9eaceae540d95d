//! Tests memory and files without a name that the processes of a subtree share. They must stay one object, away and at
//! home again, and no byte of them may be stale.

use std::fs;
use std::time::Duration;
use systest::lab::{Lab, Running, report, wait_for, wait_until};

/// Waits until home's daemon knows all processes of the job.
fn await_processes(lab: &Lab, job: &str, count: usize) {
    wait_until("the job's processes", || {
        lab.processes("node1").iter().filter(|process| process["job"] == job).count() == count
    });
}

/// A parent and two children. Each of them counts in its own place of every memory, writes a pattern, and checks that
/// the others' counters never go back. In the end, all must agree on all.
const SHARERS: &str = include_str!("../../../programs/memory/shared_memory/sharers.py");

/// Moves the sharers about. Before each move there is a dry run, after which everything must be as it was.
fn moved(as_user: bool) {
    let lab = still_lab!(3);
    lab.put("jobs/script", SHARERS);
    let command = "cd /srv/jobs && mosrun -J sharers python3 script";
    let command = match as_user {
        true => format!("exec runuser -u {} -- sh -c '{command}'", lab.user()),
        false => command.into(),
    };
    let running = lab.start("node1", &command);
    lab.await_file("jobs/ready");
    await_processes(&lab, "sharers", 3);
    for to in ["node2", "node3", "home", "node3", "home", "node2"] {
        lab.sh("node1", &format!("migrate --dry-run job:sharers {to}")).ok();
        lab.migrate("sharers", to);
        std::thread::sleep(Duration::from_millis(200));
    }
    lab.migrate_along("sharers", ["home", "node3"]);
    lab.put("jobs/stop", b"");
    assert_eq!(running.end().ok(), "as it should be\n");
}

#[test]
fn memory_shared_by_a_subtree_stays_one() {
    moved(false);
}

#[test]
fn memory_shared_by_a_users_subtree_stays_one() {
    moved(true);
}

/// Six processes that write into memory they share, and into memory that each has from the parent, all the time. Every
/// process knows what each of its pages must hold. Some pages are written by a child that ends at once, some are dropped
/// from the page table after the write, and some are given back to the kernel.
const WRITERS: &str = include_str!("../../../programs/memory/shared_memory/writers.py");

/// Pages that go ahead: the memory that the writers share, and the private memory of each of the six.
const PAGES_AHEAD: u64 = 7 * (24 << 20) / 4096;

#[test]
fn what_a_family_writes_while_it_moves_arrives_whole() {
    let lab = still_lab!(3);
    lab.put("jobs/script", WRITERS);
    let running = lab.start("node1", "cd /srv/jobs && mosrun -J writers python3 script");
    lab.await_file("jobs/ready");
    for (turn, to) in ["node2", "node3", "home", "node2", "home"].into_iter().enumerate() {
        // A child that is born or ends at this moment may keep the family from moving.
        let said = wait_for("the family to move", || {
            let ran = lab.sh("node1", &format!("migrate --json job:writers {to}"));
            (ran.status == 0).then_some(ran.stdout)
        });
        let said = report(&said);
        let rounds = said["round_list"].as_array().unwrap_or_else(|| panic!("no rounds: {said}"));
        // The children sit out the first round, and the last one is in the freeze.
        let first: u64 =
            rounds[..rounds.len() - 1].iter().take(2).filter_map(|round| round["pages"].as_u64()).sum();
        // Later on, a node may have some of the memory from an earlier visit.
        assert!(turn > 0 || first >= PAGES_AHEAD, "memory is copied in the freeze: {said}");
        std::thread::sleep(Duration::from_millis(300));
    }
    lab.put("jobs/stop", b"");
    assert_eq!(running.end().ok(), "all is there [0, 0, 0, 0, 0]\n");
}

/// A parent and its child that share much memory, of which both compute checksums again and again.
const MUCH: &str = include_str!("../../../programs/memory/shared_memory/much.py");

/// A lab with a link so slow that a move takes seconds, and the two processes on node 1.
fn with_much() -> (Lab, Running) {
    let lab = Lab::still(3, &["--bandwidth", "400mbit"]);
    lab.put("jobs/script", MUCH);
    let running = lab.start("node1", "cd /srv/jobs && mosrun -J much python3 script 80; echo $?");
    let ready = lab.srv("node1", "jobs/ready");
    wait_for("the two of them", || fs::read(&ready).ok().filter(|said| said.len() == 2));
    await_processes(&lab, "much", 2);
    (lab, running)
}

fn stop_well(lab: &Lab, running: Running) {
    lab.put("jobs/stop", b"");
    assert_eq!(running.end().ok(), "True 0 True\n0\n");
}

#[test]
fn homes_shepherd_is_killed_while_shared_memory_moves() {
    require_labs!();
    let (lab, running) = with_much();
    let root = lab.await_job("node1", "much");
    // 160 MiB at 400 Mbit/s take more than three seconds.
    let moving = lab.begin_move("much", "node2", 32);
    lab.kill_home_shepherd(root);
    assert_ne!(moving.end().status, 0);
    wait_until("them to run on", || {
        let status = lab.sh("node1", &format!("cat /proc/{root}/status")).stdout;
        status.contains("TracerPid:\t0\n")
    });
    lab.migrate_along("much", ["node2", "home"]);
    stop_well(&lab, running);
}

#[test]
fn the_host_is_lost_while_shared_memory_moves() {
    require_labs!();
    let (lab, running) = with_much();
    let moving = lab.begin_move("much", "node2", 32);
    lab.kill_host_shepherds("node2");
    assert_ne!(moving.end().status, 0);
    lab.migrate("much", "node3");
    stop_well(&lab, running);
}

/// The way home is given up in its middle. The processes go on away, and come home later.
#[test]
fn a_home_coming_of_shared_memory_takes_too_long() {
    require_labs!();
    let (lab, running) = with_much();
    lab.migrate("much", "node2");
    // Home has freed its copy of the memory. The memfd is the first file that the job has opened.
    let root = lab.await_job("node1", "much");
    assert_eq!(lab.sh("node1", &format!("stat -Lc %b /proc/{root}/fd/3")).ok(), "0\n");
    let ran = lab.sh("node1", "migrate --timeout 1s job:much home");
    assert_ne!(ran.status, 0, "{}", ran.stdout);
    assert_eq!(lab.place("much"), "node2");
    lab.migrate_along("much", ["node3", "home", "node2"]);
    stop_well(&lab, running);
}

/// Python's `mmap` makes such memory unless it is told otherwise.
#[test]
fn shared_memory_of_a_single_process_moves_before_the_freeze() {
    let lab = still_lab!(3);
    let program = "import mmap, zlib
memory = mmap.mmap(-1, 40 << 20); memory.write(os.urandom(len(memory)))
for step in range(5):
    memory[step << 20] ^= 1; before = zlib.crc32(memory); wait(str(step)); assert zlib.crc32(memory) == before";
    let running = crate::steps::start(&lab, program);
    for (step, to) in ["node2", "home", "node2", "node3", "home"].into_iter().enumerate() {
        crate::steps::await_step(&lab, &step.to_string());
        crate::processes::new_programs::moves_ahead(&lab, to);
        crate::steps::go_on(&lab, &step.to_string());
    }
    running.end().ok();
}
