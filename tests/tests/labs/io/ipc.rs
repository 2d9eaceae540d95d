//! Tests semaphores and message queues of System V in jobs that are away, and signals to calls that wait for home.

use crate::steps::{expect_at, go_on, pass_at, start, tour, toured};
use systest::lab::{Lab, Running};
use systest::skip;

const CALLS: &str = include_str!("../../../programs/io/ipc/calls.py");

fn start_with_calls(lab: &Lab, program: &str) -> Running {
    start(lab, &format!("{CALLS}{program}"))
}

const EACH_CALL: &str = include_str!("../../../programs/io/ipc/each_call.py");

#[test]
fn semaphores_and_queues_answer_as_at_home() {
    let lab = still_lab!(3);
    let running = start_with_calls(&lab, EACH_CALL);
    tour(&lab, &["node2", "node1"]);
    running.end().ok();
}

/// A child that was born away holds a semaphore all the time, and answers numbered messages.
const TALK: &str = include_str!("../../../programs/io/ipc/talk.py");

#[test]
fn no_message_is_lost_or_doubled_and_nothing_is_undone_in_a_move() {
    let lab = still_lab!(3);
    let running = start_with_calls(&lab, TALK);
    tour(&lab, &["node2"]);
    expect_at(&lab, "talks", "node2");
    lab.migrate_along("away", ["node3", "home", "node2"].repeat(5));
    go_on(&lab, "talks");
    assert_eq!(running.end().ok(), "0 0 ENOMSG\n");
}

const FAKEROOT: &str = r#"
import subprocess
wait("0")
script = """mkdir t; : > t/1; : > t/2; chown 7 t/1
: > 1; until [ -e 1.on ]; do sleep 0.2; done; tar c --sort=name t | tar tv --numeric-owner | cut -d' ' -f2"""
subprocess.run(["fakeroot-sysv", "sh", "-c", script], check=True)
wait("2")
"#;

#[test]
fn fakeroot_begins_away_and_goes_along() {
    if !std::path::Path::new("/usr/bin/fakeroot-sysv").exists() {
        return skip("needs fakeroot");
    }
    let lab = still_lab!(3);
    assert_eq!(toured(&lab, FAKEROOT, &["node2", "node3", "node1"]), "0/0\n7/0\n0/0\n");
}

/// No call would ever end by itself. The signals come from home, and then from a timer, beside another thread.
const INTERRUPTED: &str = r#"
set, queue = libc.semget(0, 1, 0o600), libc.msgget(0, 0o600)
held, wanted = [os.open("lock", os.O_RDWR | os.O_CREAT) for _ in range(2)]; libc.flock(held, 2)
def waits(): print(done(libc.flock(wanted, 2)), change(set, -1), receive(queue, 0), flush=True)
signal.signal(signal.SIGALRM, lambda *_: None)
wait("0"); waits(); wait("timer")
threading.Thread(target=time.sleep, args=[999], daemon=True).start()
signal.setitimer(signal.ITIMER_REAL, 0.3, 0.3); waits(); signal.setitimer(signal.ITIMER_REAL, 0)
libc.semctl(set, 0, 0); libc.msgctl(queue, 0, 0); wait("end")
"#;

#[test]
fn a_signal_ends_the_wait_for_a_lock_a_semaphore_or_a_message() {
    let lab = still_lab!(3);
    let running = start_with_calls(&lab, INTERRUPTED);
    tour(&lab, &["node2"]);
    let signal = format!(
        "sleep 0.3; kill -ALRM {}; test -e /srv/jobs/timer",
        lab.job("node1", "away").expect("it runs")["pid"]
    );
    lab.until("node1", &signal);
    go_on(&lab, "timer");
    pass_at(&lab, "end", "node2");
    assert_eq!(running.end().ok(), "EINTR EINTR EINTR\n".repeat(2));
}

const WITH_OTHERS: &str = r#"
set, queue = libc.semget(0, 1, 0o600), libc.msgget(0, 0o600); print(set, queue, file=open("ids", "w"), flush=True)
wait("0"); print(receive(queue, 0)); wait("received")
print(change(set, -1), libc.semctl(set, 0, 0), libc.msgctl(queue, 0, 0))
"#;

#[test]
fn a_guest_hears_programs_at_home_and_joins_their_queue_at_a_semaphore() {
    let lab = still_lab!(3);
    let running = start_with_calls(&lab, WITH_OTHERS);
    let perl =
        |code: &str| format!("perl -e '($set, $queue) = @ARGV; {code} or die $!' $(cat /srv/jobs/ids)");
    tour(&lab, &["node2"]);
    lab.sh("node1", &perl("msgsnd($queue, pack(q(q a*), 1, hello), 0)")).ok();
    expect_at(&lab, "received", "node2");
    let rival = lab.start("node1", &perl("semop($set, pack q(s3), 0, -1, 0)"));
    go_on(&lab, "received");
    lab.await_place("away", "node1");
    lab.sh("node1", &perl("semop($set, pack q(s3), 0, 2, 0)")).ok();
    rival.end().ok();
    assert_eq!(running.end().ok(), "b'hello'\n0 0 0\n");
}

const BUSY: &str = r#"
set = libc.semget(0, 1, 0o600); wait("0")
while not os.path.exists("busy.on"): assert all(libc.semctl(set, 0, 12) == 0 for _ in range(100))
libc.semctl(set, 0, 0)
"#;

#[test]
fn a_job_that_does_little_but_use_a_semaphore_goes_home() {
    let lab = still_lab!(3);
    let running = start_with_calls(&lab, BUSY);
    tour(&lab, &["node2"]);
    lab.await_log("many calls");
    go_on(&lab, "busy");
    running.end().ok();
}
