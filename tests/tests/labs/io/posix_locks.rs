//! Tests that the POSIX locks of a job that is away end just when they would at home.

use crate::steps::{await_step, expect_at, go_on, pass_at, start, tour};
use systest::lab::{Lab, wait_until};

/// Each file has the name of what happens to its lock. A child keeps copies of all descriptors.
const LOCKER: &str = include_str!("../../../programs/io/posix_locks/locker.py");

const FREE: &str = r#"
import fcntl, sys
for name in sys.argv[1:]:
    name, _, start = name.partition(":")
    with open(name, "r+") as file:
        try: fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, int(start or 0)); print(name, end=" ")
        except BlockingIOError: pass
"#;

/// Waits until just these files can be locked at home.
#[track_caller]
fn await_free(lab: &Lab, wanted: &str) {
    let all = "brought closed read copied replaced part passed later last kept again unlocked part:5";
    let free = || lab.sh("node1", &format!("cd /srv/jobs; python3 -c '{FREE}' {all}")).ok();
    wait_until(wanted, || {
        let free = free();
        assert!(free.split_whitespace().all(|name| wanted.contains(name)), "free are: {free}");
        free.trim() == wanted
    });
}

#[test]
fn a_lock_ends_with_any_descriptor_of_its_process_and_with_no_other() {
    let lab = still_lab!(3);
    let running = start(&lab, LOCKER);
    tour(&lab, &["node2"]);
    let closed = "brought closed read copied replaced part";
    for (step, at, more, to) in [
        ("at-closed", "node2", "", None),
        ("at-alone", "node2", " passed", Some("node3")),
        ("at-moved", "node3", " passed later", Some("home")),
        ("at-home", "node1", " passed later last", None),
    ] {
        expect_at(&lab, step, at);
        await_free(&lab, &format!("{closed}{more}"));
        to.map(|to| lab.migrate("away", to));
        go_on(&lab, step);
    }
    running.end().ok();
}

#[test]
fn a_process_that_hears_of_a_close_gets_the_lock_among_many() {
    const CLOSER: &str = include_str!("../../../programs/io/posix_locks/closer.py");
    let lab = still_lab!(3);
    let running = start(&lab, CLOSER);
    await_step(&lab, "apart");
    wait_until("the child", || lab.processes("node1").len() == 2);
    lab.sh("node1", "migrate $(cat /srv/jobs/pid) node2").ok();
    go_on(&lab, "apart");
    assert_eq!(running.end().ok(), "0 0\n");
}

/// Counts in a file together with another process. The first read lets the host believe that it knows the file.
const COUNTER: &str = include_str!("../../../programs/io/posix_locks/counter.py");

#[test]
fn a_guest_that_gets_a_lock_reads_what_the_last_holder_has_written() {
    let lab = still_lab!(3);
    let away = start(&lab, COUNTER);
    tour(&lab, &["node2"]);
    let at_home = lab.start_as(&lab.user(), "node1", "cd /srv/jobs; /usr/bin/python3 job.py here");
    pass_at(&lab, "start", "node2");
    [away, at_home].into_iter().for_each(|one| drop(one.end().ok()));
    assert_eq!(lab.sh("node1", "cat /srv/jobs/counter").ok().trim(), "600");
}

/// Ends a lock by a close, and then lets a process at home know by the end of a flock(2).
const RELAY: &str = include_str!("../../../programs/io/posix_locks/relay.py");

#[test]
fn a_lock_ends_before_a_flock_that_ends_later() {
    let lab = still_lab!(3);
    let away = start(&lab, RELAY);
    tour(&lab, &["node2"]);
    lab.sh_as(&lab.user(), "node1", "cd /srv/jobs; /usr/bin/python3 job.py here").ok();
    away.end().ok();
}

/// Counts in a database until it is told to end, and prints how often. With an argument, it counts once.
const DATABASE: &str = include_str!("../../../programs/io/posix_locks/database.py");

#[test]
fn no_update_is_lost_of_a_database_that_others_visit() {
    let lab = still_lab!(3);
    for mode in ["delete", "wal"] {
        lab.sh("node1", "rm -f /srv/jobs/*").ok();
        let running = start(&lab, &DATABASE.replace("MODE", mode));
        tour(&lab, &["node2"]);
        for to in ["node3", "node2", "node3"] {
            lab.sh_as(&lab.user(), "node1", "cd /srv/jobs; /usr/bin/python3 job.py once").ok();
            lab.migrate("away", to);
        }
        go_on(&lab, "end");
        assert_eq!(running.end().ok(), "3\n", "{mode}");
        lab.await_end("away");
    }
}

/// The answer replaces the question in the caller's memory, and is no valid question.
const ASKER: &str = r#"
import fcntl, struct
file = open("file", "w")
while not os.path.exists("end"):
    for _ in range(100):
        answer = fcntl.fcntl(file, fcntl.F_GETLK, struct.pack("hhqqq", fcntl.F_WRLCK, 0, 0, 0, 0))
        assert answer[0] == fcntl.F_UNLCK
"#;

#[test]
fn a_question_about_a_lock_is_answered_once_in_a_move() {
    let lab = still_lab!(3);
    let running = start(&lab, ASKER);
    let moves = "for n in $(seq 10); do migrate job:away node2 && migrate job:away node3 || break; done";
    lab.sh("node1", &format!("{moves}; touch /srv/jobs/end")).ok();
    running.end().ok();
}
