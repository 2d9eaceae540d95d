//! Tests that what a guest has made away does not keep it from coming home. It would wait for ever in a call that needs
//! home.

use crate::steps::{await_step, children, expect_at, go_on, start, tour, toured};
use nix::fcntl::{Flock, FlockArg};
use systest::lab::wait_until;
use systest::skip;

/// Each socket is made twice. One tells at once what the other has to tell after the moves.
const ERRORS: &str = include_str!("../../../programs/processes/ways_home/errors.py");

#[test]
fn sockets_take_along_the_errors_that_they_have_yet_to_report() {
    let lab = still_lab!(3);
    toured(&lab, ERRORS, &["node2", "node3", "node1"]);
}

const MADE_AWAY: &str = include_str!("../../../programs/processes/ways_home/made_away.py");

#[test]
fn signal_driven_sockets_locked_memory_and_files_of_ended_processes_do_not_hold_a_guest() {
    let lab = still_lab!(3);
    let running = start(&lab, MADE_AWAY);
    for step in ["0", "1", "2", "3", "4"] {
        await_step(&lab, step);
        lab.until("node1", "migrate job:away node2");
        go_on(&lab, step);
    }
    assert_eq!(running.end().ok(), "ended\n");
}

const HELD: &str = r#"
import ctypes, select, threading
wait("0")
receiver, sender = socket.socketpair()
with receiver:
    socket.send_fds(sender, [b"x"], [(epoll := select.epoll()).fileno()])
    threading.Thread(target=ctypes.CDLL(None).setpriority, args=(1, 1 << 30, 0)).start()
    wait("told")
"#;

#[test]
fn the_user_learns_why_a_guest_waits_that_cannot_come_home() {
    let lab = still_lab!(3);
    let running = start(&lab, HELD);
    tour(&lab, &["node2"]);
    lab.await_log("not moved");
    go_on(&lab, "told");
    let ended = running.end();
    assert_eq!(ended.stderr.matches("cannot come home").count(), 1, "{ended:?}");
    assert!(ended.stderr.contains("descriptor in flight") && ended.status == 0, "{ended:?}");
}

/// At the dry run, the output is redirected, a lock is held, and a young child has threads.
const REHEARSED: &str = include_str!("../../../programs/processes/ways_home/rehearsed.py");

/// A dry run fills the deputies and is then taken back, like a move that fails at its last step.
#[test]
fn a_move_home_that_is_taken_back_leaves_nothing_in_the_deputies() {
    let lab = still_lab!(3);
    let running = start(&lab, REHEARSED);
    tour(&lab, &["node2"]);
    await_step(&lab, "rehearsed");
    lab.sh("node1", "migrate --dry-run job:away home").ok();
    go_on(&lab, "rehearsed");
    await_step(&lab, "unlocked");
    lab.sh("node1", "flock -w 180 /srv/jobs/lock true").ok();
    lab.migrate("away", "home");
    ["unlocked", "home"].iter().for_each(|step| go_on(&lab, step));
    assert_eq!(running.end().ok(), "7\n");
}

/// A program that was started away waits for a lock at its move, and then asks for something that needs home.
const WAITS: &str = r#"
wait("0")
os.execv(sys.executable, ["python3", "-Sc", """
import fcntl, os
os.mkdir("waits"); fcntl.flock(open("lock"), fcntl.LOCK_EX); os.open("/proc/self/ns/net", os.O_RDONLY); print("done")"""])
"#;

#[test]
fn the_memory_of_a_guest_that_waits_for_home_is_copied_before_the_freeze() {
    let lab = still_lab!(3);
    let lock = std::fs::File::create(lab.srv("node1", "jobs/lock")).expect("made");
    let lock = Flock::lock(lock, FlockArg::LockExclusive).expect("locked");
    let running = start(&lab, WAITS);
    tour(&lab, &["node2"]);
    await_step(&lab, "waits");
    lab.migrate("away", "node3");
    drop(lock);
    assert_eq!(running.end().ok(), "done\n");
    for host in ["node2", "node3"] {
        let log = lab.log(host);
        assert!(!log.contains("did not stop"), "{log}");
    }
}

/// At each place, the job makes children that it stops (`s`), continues (`c`) or kills (`k`), and takes the reports of some (`t`).
/// The reports of the first two are taken on the second host.
const REPORTS: &str = include_str!("../../../programs/processes/ways_home/reports.py");

#[test]
fn a_parent_hears_of_each_stop_and_end_of_its_children_once_wherever_it_goes() {
    let lab = still_lab!(3);
    assert_eq!(toured(&lab, REPORTS, &["node2", "node3", "node1", "node2"]), "");
}

const TAKES_A_STOP: &str = r#"
import signal
child = os.fork() or signal.pause()
print(child, file=open("pids", "w"), flush=True)
wait("0"); wait("stop")
os.kill(child, signal.SIGSTOP); os.waitid(os.P_PID, child, os.WSTOPPED)
wait("home")
print(os.waitid(os.P_PID, child, os.WSTOPPED | os.WNOHANG)); os.kill(child, signal.SIGKILL)
"#;

/// A frozen control group keeps the CPU from the child's deputy, until the move home holds that.
#[test]
fn a_stop_that_a_deputy_has_yet_to_take_is_not_reported_again() {
    let lab = still_lab!(2);
    let group = format!("$(findmnt -nfo TARGET -t cgroup2 | grep . || echo /nowhere)/{}-late", lab.name());
    let running = start(&lab, TAKES_A_STOP);
    tour(&lab, &["node2"]);
    let child = children(&lab, 1)[0];
    let freeze =
        format!("mkdir {group} && echo {child} >{group}/cgroup.procs && echo 1 >{group}/cgroup.freeze");
    if lab.sh("node1", &freeze).status != 0 {
        return skip("needs control groups v2");
    }
    go_on(&lab, "stop");
    lab.until("node1", &format!("grep 'ShdPnd.*40000' /proc/{child}/status"));
    await_step(&lab, "home");
    let switches = || lab.sh("node1", &format!("grep ^voluntary /proc/{child}/status")).ok();
    let (before, moving) = (switches(), lab.start("node1", "migrate --stop job:away home"));
    wait_until("the move to hold the deputy", || switches() != before);
    lab.sh("node1", &format!("echo 0 >{group}/cgroup.freeze")).ok();
    moving.end().ok();
    lab.until("node1", &format!("ps -o state= -p {child} | grep T"));
    go_on(&lab, "home");
    let ended = running.end();
    lab.until("node1", &format!("rmdir {group}"));
    assert_eq!(ended.ok(), "None\n");
}

/// With `SO_PASSCRED`, a socket takes a name when it first sends. One pair is named at home, and one away.
const NAMED_PAIRS: &str = include_str!("../../../programs/processes/ways_home/named_pairs.py");

#[test]
fn pairs_of_datagram_sockets_come_home_with_their_names() {
    let lab = still_lab!(3);
    toured(&lab, NAMED_PAIRS, &["node2", "node1", "node3"]);
}

const STOPPED_TIMERS: &str = r#"
import signal
timers = signal.ITIMER_VIRTUAL, signal.ITIMER_PROF
for timer in timers: signal.setitimer(timer, 0, 0.5)
for step in "01":
    wait(step)
    assert [signal.getitimer(timer) for timer in timers] == [(0, 0.5)] * 2
"#;

#[test]
fn a_stopped_timer_of_cpu_time_stays_stopped() {
    let lab = still_lab!(3);
    toured(&lab, STOPPED_TIMERS, &["node2", "node1"]);
}

const SERVER_RESTARTS: &str = r#"
def closed_by_its_server(port):
    with socket.create_server(("127.0.0.1", port)) as server:
        client = socket.create_connection(server.getsockname()); server.accept()[0].close()
    return client
for step in 0, 1, 2:
    with closed_by_its_server(20000 + step):
        wait(str(step))
        socket.create_server(("127.0.0.1", 20000 + step)).close()
"#;

#[test]
fn a_server_listens_again_while_a_client_has_its_closed_connection() {
    let lab = still_lab!(3);
    toured(&lab, SERVER_RESTARTS, &["node2", "node3", "node1"]);
}

/// The new mappings come before the place of each reader.
const READS_MAPPINGS: &str = include_str!("../../../programs/processes/ways_home/reads_mappings.py");

#[test]
fn a_guest_comes_home_while_it_reads_its_mappings() {
    let lab = still_lab!(3);
    let running = start(&lab, READS_MAPPINGS);
    tour(&lab, &["node2"]);
    expect_at(&lab, "read", "node2");
    lab.sh("node1", "migrate --dry-run job:away home").ok();
    go_on(&lab, "read");
    running.end().ok();
}

/// Timers and files of tasks that have ended, and a mapping of a file that may be opened no more.
const LEFT_OVER: &str = include_str!("../../../programs/processes/ways_home/left_over.py");

#[test]
fn what_cannot_be_made_again_does_not_hold_a_guest() {
    let lab = still_lab!(3);
    toured(&lab, LEFT_OVER, &["node2", "node1"]);
}

/// A host would refuse the program and the write.
const ONLY_AT_HOME: &str = r#"
import resource, shutil, subprocess
os.mkfifo("fifo"); fifo = os.open("fifo", os.O_RDWR)
os.chmod(shutil.copy("/bin/sh", "secret"), 0o100)
wait("0")
assert subprocess.check_output(["name", "-c", "echo $0 $A; cat /proc/$$/comm; :"], executable="./secret", env={"A": "a"}) == b"name a\nsecret\n"
wait("1")
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0)); os.write(fifo, b"x")
wait("2")
"#;

#[test]
fn an_unreadable_program_runs_and_a_pipe_has_no_limit_of_size() {
    let lab = still_lab!(3);
    let running = start(&lab, ONLY_AT_HOME);
    for (step, answer) in [("0", "node2"), ("1", "node2"), ("2", "ulimit -f")] {
        await_step(&lab, step);
        wait_until("the answer", || {
            let ran = lab.sh("node1", "migrate job:away node2");
            (if step == "2" { ran.stderr } else { ran.stdout }).contains(answer)
        });
        go_on(&lab, step);
    }
    running.end().ok();
}

/// The task of such a process opens its files ahead, and once more when it has made the zombie.
#[test]
fn a_process_with_an_ended_child_keeps_its_pipes_and_many_files() {
    let lab = still_lab!(3);
    let program = "
files = [open(f'log{n}', 'w', 1) for n in range(100)]
os.fork() or os._exit(0)
for step in range(8):
    wait(str(step))
    for file in files + [sys.stdout]: print(step, file=file, flush=True)
wait('8')
assert all(open(file.name).read().split() == list('01234567') for file in files)
";
    let job = start(&lab, program);
    tour(&lab, &["node2", "node1"].repeat(4));
    go_on(&lab, "8");
    assert_eq!(job.end().ok().replace('\n', ""), "01234567");
}

/// The host holds a thread for a moment at the end of each stat(2). A limit of addresses keeps the stat cache away.
#[test]
fn a_parent_hears_of_a_child_that_ends_in_a_stat() {
    let lab = still_lab!(3);
    let program = include_str!("../../../programs/processes/ways_home/ends_in_a_stat.py");
    toured(&lab, program, &["node2", "node1"]);
}
