//! Tests that the POSIX locks of a job that is away end just when they would at home.

use crate::steps::{await_step, expect_at, go_on, start, tour};
use systest::lab::{Lab, wait_for};

/// Each file has the name of what happens to its lock. A child keeps copies of all descriptors.
const LOCKER: &str = r#"
import fcntl
def opened(name): return os.open(name, os.O_RDWR | os.O_CREAT)
def locked(name): fd = opened(name); fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB); return fd
brought, kept = locked("brought"), locked("kept")
wait("0")
names = "closed", "read", "copied", "replaced", "again", "unlocked", "passed", "later", "last"
fds = {name: locked(name) for name in names}
part = opened("part"); os.write(part, b"12345"); os.lockf(part, os.F_LOCK, 0)
fcntl.lockf(fds["unlocked"], fcntl.LOCK_UN)
end, go = os.pipe(), os.pipe()
if (child := os.fork()) == 0:
    os.read(go[0], 1); locked("passed"); os.write(end[1], b"x")
    os.read(go[0], 1); os._exit(0)
os.close(fds["closed"]); open("read").close(); os.close(os.dup(fds["copied"])); os.dup2(0, fds["replaced"])
os.close(os.dup(brought))
for name in "again", "unlocked": os.close(fds[name]); os.open("/", os.O_RDONLY); locked(name)
os.close(fds["passed"]); os.write(go[1], b"x"); os.read(end[0], 1)
wait("at-closed")
os.write(go[1], b"x"); os.waitpid(child, 0)
wait("at-alone")
open("later").close()
wait("at-moved")
open("last").close()
wait("at-home")
"#;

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
    wait_for(wanted, || {
        let free = free();
        assert!(free.split_whitespace().all(|name| wanted.contains(name)), "free are: {free}");
        (free.trim() == wanted).then_some(())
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
    require_labs!();
    const CLOSER: &str = r#"
import fcntl
def locked(name): fd = os.open(str(name), os.O_RDWR | os.O_CREAT); fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB); return fd
told, asked = os.pipe(), os.pipe()
if os.fork() == 0:
    fds = [locked(name) for name in range(40)]
    with open("pid", "w") as file: file.write(str(os.getpid()))
    wait("apart")
    for fd in fds: os.close(fd); os.write(told[1], b"x"); os.read(asked[0], 1)
    os._exit(0)
refused = 0
for name in range(40):
    os.read(told[0], 1)
    try: locked(name)
    except BlockingIOError: refused += 1
    os.write(asked[1], b"x")
print(refused, os.wait()[1])
"#;
    let lab = Lab::still(3, &[]);
    let running = start(&lab, CLOSER);
    await_step(&lab, "apart");
    wait_for("the child", || (lab.processes("node1").len() == 2).then_some(()));
    lab.sh("node1", "migrate $(cat /srv/jobs/pid) node2").ok();
    go_on(&lab, "apart");
    assert_eq!(running.end().ok(), "0 0\n");
}

/// Counts in a file together with another process. The first read lets the host believe that it knows the file.
const COUNTER: &str = r#"
import fcntl
if len(sys.argv) == 1: wait("0")
wait("start")
for turn in range(300):
    file = os.open("counter", os.O_RDWR | os.O_CREAT)
    os.pread(file, 9, 0)
    time.sleep(0.001)
    fcntl.flock(file, fcntl.LOCK_EX)
    os.pwrite(file, b"%9d" % (int(os.pread(file, 9, 0) or 0) + 1), 0)
    os.close(file)
"#;

#[test]
fn a_guest_that_gets_a_lock_reads_what_the_last_holder_has_written() {
    let lab = still_lab!(3);
    let away = start(&lab, COUNTER);
    tour(&lab, &["node2"]);
    let at_home = lab.start_as(&lab.user(), "node1", "cd /srv/jobs; /usr/bin/python3 job.py here");
    expect_at(&lab, "start", "node2");
    go_on(&lab, "start");
    [away, at_home].into_iter().for_each(|one| drop(one.end().ok()));
    assert_eq!(lab.sh("node1", "cat /srv/jobs/counter").ok().trim(), "600");
}

/// Ends a lock by a close, and then lets a process at home know by the end of a flock(2).
const RELAY: &str = r#"
import fcntl
is_away = len(sys.argv) == 1
if is_away: wait("0")
for turn in range(20):
    data, baton = open("data", "a"), open(f"baton{turn}", "a")
    if is_away:
        fcntl.lockf(data, fcntl.LOCK_EX); fcntl.flock(baton, fcntl.LOCK_EX); wait(f"held{turn}")
        open("data").close()
        fcntl.flock(baton, fcntl.LOCK_UN) if turn % 2 else baton.close()
        while not os.path.exists(f"taken{turn}"): time.sleep(0.01)
    else:
        while not os.path.exists(f"held{turn}"): time.sleep(0.01)
        open(f"held{turn}.on", "w").close(); fcntl.flock(baton, fcntl.LOCK_EX)
        fcntl.lockf(data, fcntl.LOCK_EX | fcntl.LOCK_NB); data.close(); open(f"taken{turn}", "w").close()
"#;

#[test]
fn a_lock_ends_before_a_flock_that_ends_later() {
    let lab = still_lab!(3);
    let away = start(&lab, RELAY);
    tour(&lab, &["node2"]);
    lab.start_as(&lab.user(), "node1", "cd /srv/jobs; /usr/bin/python3 job.py here").end().ok();
    away.end().ok();
}

/// Counts in a database until it is told to end, and prints how often. With an argument, it counts once.
const DATABASE: &str = r#"
import sqlite3
base, count = sqlite3.connect("base", timeout=100, isolation_level=None), 0
base.executescript("pragma synchronous = off; create table if not exists t as select 0 as n")
if not sys.argv[1:]: base.execute("pragma journal_mode = MODE"); base.execute("select n from t").fetchall(); wait("0")
while not (count and sys.argv[1:] or os.path.exists("end.on")):
    base.execute("begin immediate")
    base.execute("update t set n = ?", [base.execute("select n from t").fetchall()[0][0] + 1])
    base.execute("commit"); count += 1; time.sleep(0.01)
print(base.execute("select n from t").fetchall()[0][0] - count)
"#;

#[test]
fn no_update_is_lost_of_a_database_that_others_visit() {
    let lab = still_lab!(3);
    for mode in ["delete", "wal"] {
        lab.sh("node1", "rm -f /srv/jobs/*").ok();
        let running = start(&lab, &DATABASE.replace("MODE", mode));
        tour(&lab, &["node2"]);
        for to in ["node3", "node2", "node3"] {
            lab.start_as(&lab.user(), "node1", "cd /srv/jobs; /usr/bin/python3 job.py once").end().ok();
            lab.migrate("away", to);
        }
        go_on(&lab, "end");
        assert_eq!(running.end().ok(), "3\n", "{mode}");
        wait_for("the job's end", || lab.job("node1", "away").is_none().then_some(()));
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
