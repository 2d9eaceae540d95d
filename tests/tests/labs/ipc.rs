//! Tests semaphores and message queues of System V in jobs that are away, and signals to calls that wait for home.

use crate::steps::{expect_at, go_on, start, tour};
use systest::lab::{Lab, Running, wait_for};

const CALLS: &str = r#"
import ctypes, errno, signal, struct, threading
libc = ctypes.CDLL(None, use_errno=True); NOWAIT, UNDO = 0o4000, 0x1000
def done(result): return result if result >= 0 else errno.errorcode[ctypes.get_errno()]
def change(set, by, flags=0): return done(libc.semop(set, struct.pack("3h", 0, by, flags), 1))
def send(queue, kind, text): return done(libc.msgsnd(queue, struct.pack("q", kind) + text, len(text), 0))
def receive(queue, kind, room=99999, flags=0):
    buffer = ctypes.create_string_buffer(8 + room); got = done(libc.msgrcv(queue, buffer, room, ctypes.c_long(kind), flags))
    return got if type(got) is str else buffer[8:8 + got]
def child(work):
    pid = os.fork()
    if pid == 0: os._exit(0 if work() else 1)
    return pid
"#;

fn start_with_calls(lab: &Lab, program: &str) -> Running {
    start(lab, &format!("{CALLS}{program}"))
}

const EACH_CALL: &str = r#"
def results():
    set, queue, values = libc.semget(0, 3, 0o600), libc.msgget(0, 0o600), ctypes.create_string_buffer(b"-" * 200)
    yield libc.semctl(set, 0, 17, struct.pack("3h", 1, 5, 6)), change(set, -1), change(set, -1, NOWAIT), change(set, 0)
    yield libc.semctl(set, 0, 13, values), values.raw, libc.semctl(set, 0, 11) == os.getpid(), done(libc.semop(set, 8, 1))
    yield libc.semctl(set, 0, 16, 1), os.waitpid(child(lambda: change(set, -1, UNDO) == 0), 0)[1], change(set, -1)
    yield send(queue, 2, b"second"), send(queue, 1, bytes(8000)), send(queue, 0, b""), done(libc.msgget(12345, 0))
    yield libc.msgctl(queue, 2, values), struct.unpack_from("2I", values, 4), struct.unpack_from("2Q", values, 72), values[120:]
    yield receive(queue, 2, 3), receive(queue, -2), receive(queue, 0, 3, 0o10000), receive(queue, 0, 9, NOWAIT)
    waiter = child(lambda: send(queue, 1, b"") == 0 and receive(queue, 2) in ("EIDRM", "EINVAL"))
    yield receive(queue, 1), libc.msgctl(queue, 0, 0), os.waitpid(waiter, 0)[1], libc.semctl(set, 0, 0), change(set, 1)
wanted = list(results())
wait("0")
for got, right in zip(results(), wanted): assert got == right, (got, right)
wait("1")
"#;

#[test]
fn semaphores_and_queues_answer_as_at_home() {
    let lab = still_lab!(3);
    let running = start_with_calls(&lab, EACH_CALL);
    tour(&lab, &["node2", "node1"]);
    running.end().ok();
}

/// A child that was born away holds a semaphore all the time, and answers numbered messages.
const TALK: &str = r#"
wait("0")
set, queue = libc.semget(0, 1, 0o600), libc.msgget(0, 0o600); change(set, 1)
def answer():
    change(set, -1, UNDO)
    while text := receive(queue, 1): send(queue, 2, text)
    return True
server, count = child(answer), 0
while not os.path.exists("talks.on"):
    count += 1; send(queue, 1, b"%d" % count)
    assert (receive(queue, 2), libc.semctl(set, 0, 12)) == (b"%d" % count, 0)
    if count % 5 == 0: time.sleep(0.1)
    if count == 20: open("talks", "w").close()
send(queue, 1, b""); print(os.wait()[1], change(set, -1), receive(queue, 0, 9, NOWAIT))
libc.semctl(set, 0, 0); libc.msgctl(queue, 0, 0)
"#;

#[test]
fn no_message_is_lost_or_doubled_and_nothing_is_undone_in_a_move() {
    let lab = still_lab!(3);
    let running = start_with_calls(&lab, TALK);
    tour(&lab, &["node2"]);
    expect_at(&lab, "talks", "node2");
    for node in ["node3", "home", "node2"].repeat(5) {
        lab.migrate("away", node);
    }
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
    require_labs!();
    if !std::path::Path::new("/usr/bin/fakeroot-sysv").exists() {
        return skips::skip_this("needs fakeroot");
    }
    let lab = Lab::still(3, &[]);
    let running = start(&lab, FAKEROOT);
    tour(&lab, &["node2", "node3", "node1"]);
    assert_eq!(running.end().ok(), "0/0\n7/0\n0/0\n");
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
    wait_for("the calls to end", || (lab.sh("node1", &signal).status == 0).then_some(()));
    go_on(&lab, "timer");
    expect_at(&lab, "end", "node2");
    go_on(&lab, "end");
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
    wait_for("the way home", || (lab.job("node1", "away")?["node"] == "node1").then_some(()));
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
    wait_for("the way home", || lab.verb("logs", &["node1"]).stdout.contains("many calls").then_some(()));
    go_on(&lab, "busy");
    running.end().ok();
}
