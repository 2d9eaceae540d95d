//! Tests what `ps`, `pkill`, `renice` and their like at home see and reach of processes that were born away.

use crate::steps::{await_step, expect_at, go_on, move_at, pass_at, start, tour};

const CHILDREN: &str = include_str!("../../../programs/processes/seen_at_home/children.py");

#[test]
fn processes_born_away_have_their_names_groups_and_settings_at_home() {
    let lab = still_lab!(3);
    let running = start(&lab, CHILDREN);
    tour(&lab, &["node2"]);
    let born: u32 = lab.until("node1", "pgrep -xf 'sleep 1234'").trim().parse().expect("a PID");
    lab.until("node1", "mosps | grep 'node2.*sleep 1234'");
    let next: u32 = lab.sh("node1", "echo $$").ok().trim().parse().expect("a PID");
    assert!(next < born, "home gives out {next}, which the job's next children have");
    lab.sh("node1", "pkill -x sleep").ok();
    // For a moment, the child that tries the program for the deputy has its name too.
    lab.until("node1", "pkill -HUP -xf 'tail -f /dev/null'");
    await_step(&lab, "born");
    let user = lab.user();
    lab.until(
        "node1",
        &format!("test \"$(ps -o comm= -u {user} | grep -v witness | xargs)\" = 'python3 python3'"),
    );
    let child = lab.until("node1", "pgrep -nx python3").trim().to_string();
    go_on(&lab, "born");
    lab.until("node1", &format!("pgrep -g {child}"));
    lab.sh_as(&user, "node1", &format!("renice 17 {child}")).ok();
    move_at(&lab, "changed", "node2", "home");
    assert_eq!(running.end().ok(), "-15\n18 -1\n");
}

/// timeout(1) makes a group, and later signals all of it.
#[test]
fn a_group_that_a_new_program_makes_away_is_its_group_at_home() {
    let lab = still_lab!(3);
    let running = start(
        &lab,
        "wait('0'); os.execvp('timeout', ['timeout', '1000', 'sh', '-c', 'touch begun; sleep 1000'])",
    );
    let pid = lab.await_job("node1", "away");
    tour(&lab, &["node2"]);
    await_step(&lab, "begun");
    lab.until("node1", &format!("migrate job:away home; mosps | grep '^ *{pid} .*node1 *node1'"));
    assert_eq!(
        lab.sh("node1", &format!("ps -o pgid= -p {pid}; kill -ALRM {pid}")).ok().trim(),
        pid.to_string()
    );
    assert_eq!(running.end().status, 124);
}

/// The job is root's, so that the test does not depend on `CAP_SYS_RESOURCE`.
#[test]
fn a_limit_that_is_set_at_home_reaches_the_guest() {
    let lab = still_lab!(3);
    let script = "until [ $(ulimit -Sn):$(ulimit -Hn) = 77:99 ]; do sleep 0.05; done; touch /srv/jobs/limited; sleep 1000";
    let running = lab.start("node1", &format!("mosrun -J away sh -c '{script}'"));
    let pid = lab.await_job("node1", "away");
    lab.migrate("away", "node2");
    lab.sh("node1", &format!("prlimit --nofile=77:99 --pid {pid}")).ok();
    expect_at(&lab, "limited", "node2");
    lab.until("node1", "pkill -xf 'sleep 1000'");
    assert_eq!(running.end().status, 143);
}

const OUTLIVED: &str = r#"
parent = os.getpid()
if os.fork(): wait("0"); wait("end"); os._exit(7)
while os.getppid() == parent: time.sleep(0.01)
wait("alone"); print("the child")
"#;

#[test]
fn a_job_that_ends_just_before_the_freeze_and_leaves_a_child_has_its_status() {
    for to in ["home", "node3"] {
        let lab = still_lab!(3);
        let running = start(&lab, OUTLIVED);
        tour(&lab, &["node2"]);
        // The sandbox's PID 1 cannot report the end while it is stopped.
        lab.sh("node2", "pkill -STOP -f '[g]uest-init'").ok();
        go_on(&lab, "end");
        await_step(&lab, "alone");
        let moved = lab.sh("node1", &format!("migrate job:away {to}"));
        lab.sh("node2", "pkill -CONT -f '[g]uest-init'");
        go_on(&lab, "alone");
        let ran = running.end();
        assert_eq!((ran.status, ran.stdout.as_str()), (7, "the child\n"), "to {to}: {}", moved.stderr);
        assert!(moved.stderr.contains("has just ended"), "{}", moved.stderr);
    }
}

const ORPHAN: &str = r#"
wait("0")
if not os.fork():
    if not os.fork(): wait("orphan")
    os._exit(0)
os.wait(); wait("end"); print("the parent")
"#;

#[test]
fn a_job_moves_although_an_orphan_of_it_ends_just_before_the_freeze() {
    for (to, node) in [("home", "node1"), ("node2", "node2")] {
        let lab = still_lab!(3);
        let running = start(&lab, ORPHAN);
        tour(&lab, &["node2"]);
        await_step(&lab, "orphan");
        lab.until("node1", "[ $(pgrep -cx python3) = 2 ]");
        // After a move, the sandbox's PID 1 reports the orphan's end, unless it is stopped.
        lab.migrate("away", "node3");
        lab.sh("node3", "pkill -STOP -f '[g]uest-init'").ok();
        go_on(&lab, "orphan");
        lab.until("node3", "pgrep -r Z python3");
        let moved = lab.sh("node1", &format!("migrate job:away {to}"));
        lab.sh("node3", "pkill -CONT -f '[g]uest-init'");
        moved.ok();
        pass_at(&lab, "end", node);
        assert_eq!(running.end().ok(), "the parent\n");
    }
}

#[test]
fn a_process_is_there_as_soon_as_its_pid_is_written() {
    let lab = still_lab!(3);
    let script = "step() { : > $1; until [ -e $1.on ]; do sleep 0.02; done; }; step 0
        for n in 1 2 3 4 5; do sleep 60 & echo $! >pid; wait $!; echo $?; done 2>/dev/null; step 1";
    let job = lab.start("node1", &format!("cd /srv/jobs; mkfifo pid; mosrun -J away sh -c '{script}'"));
    move_at(&lab, "0", "node1", "node2");
    lab.sh(
        "node1",
        "cd /srv/jobs; exec 3<>pid; for n in 1 2 3 4 5; do read pid <&3; kill $pid || exit; done",
    )
    .ok();
    pass_at(&lab, "1", "node2");
    assert_eq!(job.end().ok(), "143\n".repeat(5));
}

#[test]
fn a_signal_reaches_a_guest_that_cannot_be_frozen() {
    let lab = still_lab!(3);
    let program = r#"
import signal
signal.signal(signal.SIGUSR1, lambda *_: print("signalled"))
os.mkfifo("fifo")
wait("0")
opens = [(os.POSIX_SPAWN_OPEN, 0, name, os.O_CREAT, 0o600) for name in ["spawned", "fifo"]]
os.posix_spawn("/bin/true", ["true"], {}, file_actions=opens)
os.wait()
"#;
    let running = start(&lab, program);
    let pid = lab.await_job("node1", "away");
    tour(&lab, &["node2"]);
    await_step(&lab, "spawned");
    lab.sh("node1", &format!("kill -USR1 {pid}")).ok();
    lab.until("node2", "grep -q 'ShdPnd.*200$' /proc/[0-9]*/status");
    lab.sh("node1", ": >/srv/jobs/fifo").ok();
    assert_eq!(running.end().ok(), "signalled\n");
}
