//! Tests what a program sees of itself and of its files: it must be the same on every node, and during moves.

use crate::steps;
use std::fs;
use systest::lab::{Lab, Running, wait_for, wait_until};

/// Looks at files in many ways until `/srv/end` is there, and prints each difference.
const STATS: &str = include_str!("../../../programs/identity/guest_view/stats.py");

fn start(lab: &Lab, job: &str, script: &str) -> Running {
    lab.put(&format!("{job}.py"), script);
    lab.start_job(
        job,
        &format!("mkfifo /srv/{job}.in; mosrun -J {job} python3 /srv/{job}.py <>/srv/{job}.in"),
    )
}

/// Waits until the job has made further rounds of its checks.
fn await_rounds(lab: &Lab) {
    // The first sign may be that of rounds which began on another node.
    for _ in 0..2 {
        lab.until("node1", "rm /srv/rounds");
    }
    lab.await_file("rounds");
}

fn to_and_fro(lab: &Lab, job: &str) {
    await_rounds(lab);
    for place in ["node2", "home", "node2", "node3", "home"] {
        lab.migrate(job, place);
        await_rounds(lab);
    }
}

#[test]
fn a_file_is_the_same_file_wherever_one_looks() {
    let lab = still_lab!(3);
    let running = start(&lab, "stats", STATS);

    to_and_fro(&lab, "stats");
    lab.migrate("stats", "node2");
    await_rounds(&lab);
    lab.put("end", b"");
    assert_eq!(running.end().ok(), "");
}

const OPENS: &str = r#"
import os
look = lambda: (os.listdir("/usr/share"), open("/etc/passwd").read())
first = look()
while not os.path.exists("/srv/end"): assert look() == first
"#;

/// A host keeps files open for a second after their close, and home closes them all when the job comes home.
#[test]
fn files_open_again_after_a_quick_return_to_the_same_host() {
    let lab = still_lab!(3);
    let running = start(&lab, "opens", OPENS);
    let to_and_fro = "migrate job:opens node2; sleep 0.1; migrate job:opens home";
    let moved = lab.sh("node1", &format!("set -e; for i in $(seq 10); do {to_and_fro}; done"));
    lab.put("end", b"");
    running.end().ok();
    moved.ok();
}

/// Stops a program that has just begun, moves it, lets it go on, and waits for its end. If the program has ended before
/// it could be stopped, all is done again: `prepare` makes everything as it was.
const MOVE_AT_WORK: &str = include_str!("../../../programs/identity/guest_view/move_at_work.sh");

/// These programs remember a file by its device and inode number, and look again after a move.
#[test]
fn programs_know_their_files_again() {
    let lab = still_lab!(2);
    let sh = |script: &str| lab.sh("node1", &format!("{MOVE_AT_WORK}{script}")).ok();
    sh(
        "head -c 3000000 /dev/urandom | base64 >f; cp f kept; mkdir d; for i in $(seq 500); do echo $i >d/$i; done; ln d/1 d/hard",
    );
    sh("prepare() { rm -f f.xz; cp kept f; }; work xz -1 f; [ ! -e f ]; xz -dc f.xz | cmp - kept");
    sh("prepare() { rm -rf copy; }; work cp -a d copy; diff -r d copy; [ copy/1 -ef copy/hard ]");
    sh(
        "prepare() { :; }; work tar cf d.tar d; mkdir t; tar xf d.tar -C t; diff -r d t/d; [ t/d/1 -ef t/d/hard ]",
    );
    sh("echo one >log");
    let tail =
        lab.start("node1", "cd /srv; mosrun -J tail tail ---disable-inotify -s 0.1 -F log | tee heard");
    let pid = lab.await_job("node1", "tail");
    lab.await_text("heard", "one");
    lab.migrate("tail", "node2");
    sh("echo two >>log");
    lab.await_text("heard", "two");
    sh(&format!("kill {pid}"));
    let tail = tail.end();
    assert_eq!(tail.stdout, "one\ntwo\n", "{}", tail.stderr);
    assert!(!tail.stderr.contains("log"), "{}", tail.stderr);
}

/// A timer whose handler restarts no call, and calls that cannot fail.
const IDENTITY: &str = include_str!("../../../programs/identity/guest_view/identity.py");

#[test]
fn who_it_is_cannot_be_interrupted() {
    let lab = still_lab!(3);
    lab.put("who.py", IDENTITY);
    // The job's parent is a shell, its process group is another process', and its session is that of the first shell.
    let script = "setsid sh -c 'sleep 0.1 | mosrun -J who python3 /srv/who.py; true'";
    let running = lab.start_job("who", script);
    to_and_fro(&lab, "who");
    lab.migrate("who", "node2");
    await_rounds(&lab);
    lab.put("end", b"");
    assert_eq!(running.end().ok(), "7\n");
}

#[test]
fn a_new_parent_and_a_new_name_of_home_are_seen() {
    let lab = still_lab!(2);
    let job = r#"
import os, time
while not os.path.exists("/srv/end"):
    with open("/srv/new", "w") as file: file.write("%d %s" % (os.getppid(), os.uname().nodename))
    os.rename("/srv/new", "/srv/seen")
    time.sleep(0.05)
"#;
    lab.put("job.py", job);
    let running = lab
        .start("node1", "sh -c 'mosrun -J job python3 /srv/job.py & echo $$ >/srv/parent; exec sleep 600'");
    let pid = lab.await_job("node1", "job");
    let seen = || fs::read_to_string(lab.srv("node1", "seen")).unwrap_or_default();
    let parent = wait_for("its parent", || {
        fs::read_to_string(lab.srv("node1", "parent")).ok().filter(|text| text.ends_with('\n'))
    });
    lab.migrate("job", "node2");
    let name = lab.sh("node1", "hostname").ok();
    lab.until("node1", "rm /srv/seen");
    lab.await_file("seen");
    assert_eq!(seen(), format!("{} {}", parent.trim(), name.trim()));
    lab.sh("node1", &format!("hostname renamed; kill -9 {}", parent.trim())).ok();
    let status = || lab.sh("node1", &format!("awk '/^PPid/ {{ print $2 }}' /proc/{pid}/status")).stdout;
    wait_until("the new parent and name", || seen() == format!("{} renamed", status().trim()));
    lab.put("end", b"");
    drop(running);
}

/// Reads clocks of CPU time in two threads until `/srv/end` is there.
const CPU_TIME: &str = include_str!("../../../programs/identity/guest_view/cpu_time.py");

#[test]
fn cpu_time_never_goes_back() {
    let lab = still_lab!(3);
    let running = start(&lab, "cpu", CPU_TIME);
    lab.until("node1", "[ $(ps -o times= -C python3) -gt 1 ]");
    to_and_fro(&lab, "cpu");
    lab.put("end", b"");
    assert_eq!(running.end().ok(), "True\nTrue True\n");
}

/// Operations on files that a host's kernel does differently from home's, or not at all. The program compares the
/// results before and after each move.
const ASKS_OF_FILES: &str = include_str!("../../../programs/identity/guest_view/asks_of_files.py");

#[test]
fn open_files_have_their_names_and_devices_can_be_made() {
    let lab = still_lab!(3);
    lab.sh("node1", "mkdir /srv/asks").ok();
    lab.put("asks.py", ASKS_OF_FILES);
    // The job gets a terminal of its own.
    let running = lab.start(
        "node1",
        "script -qec 'mosrun -J asks python3 /srv/asks.py >/srv/asks/out' /dev/null </dev/null",
    );
    for (turn, place) in ["node2", "node3", "node2"].iter().enumerate() {
        lab.await_file(&format!("asks/ready{turn}"));
        lab.await_job("node1", "asks");
        lab.migrate("asks", place);
        lab.put(&format!("asks/go{turn}"), b"");
    }
    running.end().ok();
    assert_eq!(lab.read("asks/said"), "right\n".repeat(3));
}

const DESCRIBES: &str = include_str!("../../../programs/identity/guest_view/describes.py");

#[test]
fn a_walker_is_told_of_each_folders_own_file_system() {
    let lab = still_lab!(3);
    let mounts = "cd /srv/jobs; mkdir plain bound; mount -t tmpfs -o size=8m a plain; mount -t tmpfs -o size=9m b bound; \
        for n in $(seq 9); do mkdir -m 777 plain/$n bound/$n; done; mount -t tmpfs c plain/7; mount --bind -o ro bound/7 bound/7";
    lab.sh("node1", mounts).ok();
    steps::toured(&lab, DESCRIBES, &["node2"]);
}
