//! Tests that no word of a process overtakes what the process has done before, whichever nodes it and its hearer are on.

use crate::steps::{await_step, children, go_on, start, tour};
use systest::lab::{Lab, wait_for};

#[test]
fn a_close_has_its_effect_when_another_process_hears_of_it() {
    let lab = still_lab!(3);
    lab.put("jobs/deeds.py", include_str!("../../programs/deeds.py"));
    for (word, nodes) in [("", "node2 -"), ("", "- node2"), ("", "node2 node3"), ("BY_SIGNAL=1", "node2 -")] {
        let command = format!(
            "cd $(mktemp -d -p /srv/jobs) && {word} mosrun /usr/bin/python3 -S ../deeds.py 10 {nodes}"
        );
        assert_eq!(lab.sh("node1", &command).ok(), "", "{word} {nodes}");
    }
}

/// Ends whole pipelines, as Ctrl-C and timeout(1) do. A second stage that outlives its input leaves a file.
const ENDS_PIPELINES: &str = r#"
import os, signal, subprocess as sub, time
for number in 3 * [signal.SIGTERM, signal.SIGTERM, signal.SIGKILL]:
    first = sub.Popen(["sleep", "999"], stdout=sub.PIPE, preexec_fn=os.setpgrp)
    second = sub.Popen(["mosrun", "sh", "-c", "echo; read line; : >complete"], stdin=first.stdout, stdout=sub.PIPE,
                       preexec_fn=lambda: os.setpgid(0, first.pid))
    second.stdout.readline()
    sub.run(["migrate", str(second.pid), "node2"], stdout=sub.DEVNULL, check=True)
    time.sleep(0.1)
    os.killpg(first.pid, number)
    assert (first.wait(), second.wait(), os.path.exists("complete")) == (-number, -number, False), number
"#;

#[test]
fn the_end_of_a_pipe_does_not_overtake_the_signal_that_has_caused_it() {
    let lab = still_lab!(3);
    lab.put("jobs/job.py", ENDS_PIPELINES);
    lab.sh("node1", "cd /srv/jobs && /usr/bin/python3 job.py").ok();
}

#[test]
fn a_child_that_has_been_waited_for_holds_nothing_and_writes_no_more() {
    let lab = still_lab!(3);
    lab.put("jobs/heirs.py", include_str!("../../programs/heirs.py"));
    assert_eq!(lab.sh("node1", "cd /srv/jobs && mosrun /usr/bin/python3 -S heirs.py 1 node2").ok(), "");
}

/// Kills a guest that writes under a lock, takes that lock, and fails if the file still grows. The guest may have a parent beside it.
/// With the argument `cut`, the kill waits for a file of that name.
const TAKES_OVER: &str = r#"
import fcntl, os, subprocess as sub, sys, time
writer = """/usr/bin/python3 -Sc 'import fcntl, os, time
fcntl.lockf(1, fcntl.LOCK_EX); os.write(2, b"%d\\n" % os.getpid())
while os.write(1, b"."): time.sleep(0.0001)' >>log"""
for command in [writer + "; read x"] if sys.argv[1:] else 3 * ["exec " + writer, writer + "; read x"]:
    job = sub.Popen(["mosrun", "sh", "-c", command], stdin=sub.PIPE, stderr=sub.PIPE)
    pid = int(job.stderr.readline())
    sub.run(["migrate", str(job.pid), "node2"], stdout=sub.DEVNULL, check=True)
    time.sleep(0.3)
    with open("log", "a") as log, open("away", "w"):
        while not all(map(os.path.exists, sys.argv[1:])):
            time.sleep(0.02)
        os.kill(pid, 9)
        fcntl.lockf(log, fcntl.LOCK_EX)
        length = os.path.getsize("log")
        job.communicate()
        assert os.path.getsize("log") == length, command
"#;

#[test]
fn a_killed_guest_keeps_its_locks_until_it_writes_no_more() {
    let lab = still_lab!(3);
    lab.put("jobs/job.py", TAKES_OVER);
    lab.sh("node1", "cd /srv/jobs && /usr/bin/python3 job.py && rm away").ok();

    let job = lab.start("node1", "cd /srv/jobs && /usr/bin/python3 job.py cut");
    wait_for("the writer to be away", || lab.srv("node1", "jobs/away").exists().then_some(()));
    lab.verb("partition", &["node2"]).ok();
    lab.put("jobs/cut", "");
    wait_for("home to give up waiting", || {
        lab.verb("logs", &["node1"]).stdout.contains("a killed guest has not ended").then_some(())
    });
    lab.verb("heal", &[]).ok();
    job.end().ok();
}

#[test]
fn the_open_of_a_fifo_does_not_overtake_a_close_and_keeps_its_flags() {
    require_labs!();
    const REOPENS: &str = r#"
import errno, fcntl
os.mkfifo("fifo"); os.mkfifo("kept"); kept = []
for step in "012":
    kept.append(os.open("kept", os.O_RDWR | os.O_APPEND)); os.write(kept[-1], b"."); wait(step)
    assert all(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND for fd in kept), step
    for turn in range(500):
        os.close(os.open("fifo", os.O_RDONLY | os.O_NONBLOCK))
        try: os.open("fifo", os.O_WRONLY | os.O_NONBLOCK); sys.exit(f"a reader in turn {turn}")
        except OSError as error: assert error.errno == errno.ENXIO
"#;
    let lab = Lab::still(3, &[]);
    let running = start(&lab, REOPENS);
    tour(&lab, &["node2", "node3", "node1"]);
    running.end().ok();
}

/// Six processes make and remove files in one folder, and go on to the next one every 20 ms. So the kernel always has old names to be told of.
const MAKERS: &str = r#"
for n in range(3000): os.makedirs(f"in/{n}/below")
wait("0")
def work(own):
    while not os.path.exists("end.on"):
        folder = f"in/{int(time.time() * 50) % 3000}"
        os.stat(f"{folder}/below"); open(f"{folder}/{own}", "w").close(); os.unlink(f"{folder}/{own}")
    os._exit(0)
for own in range(6): os.fork() or work(own)
open("working", "w").close()
assert [os.wait()[1] for _ in range(6)] == [0] * 6
"#;

#[test]
fn a_call_that_is_to_be_repeated_does_not_hold_its_folder_up_in_a_freeze() {
    let lab = still_lab!(3);
    let running = start(&lab, MAKERS);
    tour(&lab, &["node2"]);
    await_step(&lab, "working");
    for to in ["node3 --stop", "node2 --stop"].repeat(6) {
        lab.migrate("away", to);
    }
    go_on(&lab, "end");
    running.end().ok();
}

/// The parent moves a folder to and fro between two others, and its child renames it each time.
const RENAMER: &str = r#"
os.makedirs("a/s"); os.mkdir("b"); asked, done = os.pipe(), os.pipe()
if not (child := os.fork()):
    os.close(asked[1]); print(os.getpid(), file=open("pids", "w"), flush=True)
    while at := os.read(asked[0], 1).decode():
        os.rename(at + "/s", "spare"); os.rename("spare", at + "/s"); os.write(done[1], b".")
    os._exit(0)
os.close(done[1]); at, other = "ab"
while not os.path.exists("end.on"):
    os.rename(at + "/s", other + "/s"); at, other = other, at
    os.write(asked[1], at.encode()); assert os.read(done[0], 1)
os.close(asked[1]); assert not os.wait()[1]
"#;

/// `STORM_MOVES=N` makes N moves.
#[test]
fn a_folder_that_has_been_moved_is_found_by_a_call_that_meets_a_freeze() {
    let lab = still_lab!(3);
    let mut running = start(&lab, RENAMER);
    let child = children(&lab, 1)[0];
    let moves = std::env::var("STORM_MOVES").ok().and_then(|it| it.parse().ok()).unwrap_or(12);
    for to in ["node2", "node3"].into_iter().cycle().take(moves) {
        let moved = lab.sh("node1", &format!("migrate --stop {child} {to}"));
        assert!(running.runs(), "{:?}", running.end());
        moved.ok();
    }
    go_on(&lab, "end");
    running.end().ok();
}
