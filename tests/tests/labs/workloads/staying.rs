//! Tests what scripts, builds and pools do on their host without coming home: files mapped shared, pipes, inotify.

use crate::steps::{expect_at, go_on, move_at, pass_at, start, tour, toured};
use systest::lab::wait_until;

/// Semaphores and shared memory are files in `/dev/shm`, with and without a name. A manager has a Unix socket.
const POOLS: &str = include_str!("../../../programs/workloads/staying/pools.py");

#[test]
fn pools_managers_and_databases_begin_away_and_go_along() {
    require_linux!(6, 7, "new shared mappings away");
    let lab = still_lab!(3);
    assert_eq!(toured(&lab, POOLS, &["node2", "node3", "node1", "node2", "node1"]), "True 60 15\n");
}

const MAPS: &str = r#"
import mmap
def mapped(name):
    with open(name, "a+b") as file: file.truncate(4096)
    with open(name, "r+b") as file: return mmap.mmap(file.fileno(), 4096)
wait("0")
memory = mapped("counter"); mapped("past").close()
for step in "made", "brought": memory[0] += 1; wait(step); wait(step + "-changed"); print(memory[0])
wait("again"); theirs = mapped("theirs"); wait("shares")
"#;

#[test]
fn a_second_writer_of_a_mapped_file_brings_the_job_home_first() {
    require_linux!(6, 7, "new shared mappings away");
    let lab = still_lab!(3);
    let running = start(&lab, MAPS);
    tour(&lab, &["node2"]);
    let add = r#"import mmap; file = open("/srv/jobs/counter", "r+b"); mmap.mmap(file.fileno(), 1)[0] += 10"#;
    for step in ["made", "brought"] {
        expect_at(&lab, step, "node2");
        lab.sh("node1", "cd /srv/jobs && cat counter >/dev/null && echo >> past").ok();
        expect_at(&lab, step, "node2");
        lab.sh("node1", &format!("python3 -c '{add}'")).ok();
        go_on(&lab, step);
        move_at(&lab, &format!("{step}-changed"), "node1", "node2");
    }
    // Here the other writer is the first.
    lab.sh(
        "node1",
        "cd /srv/jobs; umask 0; exec 3>theirs; touch again.on; until [ -e shares ]; do sleep 0.1; done",
    )
    .ok();
    pass_at(&lab, "shares", "node1");
    assert_eq!(running.end().ok(), "11\n22\n");
}

const PIPES: &str = include_str!("../../../programs/workloads/staying/pipes.py");

#[test]
fn pipes_seals_watchers_and_terminals_are_made_away() {
    require_linux!(6, 7, "new shared mappings away");
    let lab = still_lab!(3);
    assert_eq!(
        toured(&lab, PIPES, &["node2", "node3", "node1", "node2"]),
        "[131072, 131072] b'spliced'\n7 4 away home False\nb'terminal'\n"
    );
}

/// Each file is locked, and then used in a way for which the home-coming needs one more descriptor of it.
const LOCKED: &str = include_str!("../../../programs/workloads/staying/locked.py");

#[test]
fn posix_locks_are_not_let_go_for_a_moment_on_any_way() {
    require_linux!(6, 7, "new shared mappings away");
    let lab = still_lab!(3);
    let running = start(&lab, LOCKED);
    tour(&lab, &["node2"]);
    expect_at(&lab, "locked", "node2");
    let wait = |name: &str| {
        let take = format!("import fcntl, os; fcntl.lockf(os.open('{name}', os.O_RDWR), fcntl.LOCK_EX, 1)");
        let mut waiter =
            lab.start("node1", &format!("cd /srv/jobs; python3 -c \"{take}\" && ls {name} locked.on"));
        let is_queued = format!("grep -e \"->.*:$(stat -c %i /srv/jobs/{name}) \" /proc/locks");
        wait_until(name, || lab.sh("node1", &is_queued).status == 0 || !waiter.runs());
        waiter
    };
    let mut waiters = Vec::from(["private", "copied", "twice", "reopened"].map(wait));
    lab.migrate_along("away", ["node3", "home"]);
    // Opening these would have brought the job home.
    waiters.extend(["early", "shared"].map(wait));
    go_on(&lab, "locked");
    running.end().ok();
    for waiter in waiters {
        waiter.end().ok();
    }
}

/// glibc 2.41 keeps random numbers in memory that may be dropped (Linux 6.11), and spawns with
/// `CLONE_CLEAR_SIGHAND`.
const NEW_LIBRARY: &str = r#"
import ctypes, struct
libc = ctypes.PyDLL(None); libc.mmap.restype = ctypes.c_long
if (state := libc.mmap(0, 4096, 3, 0x28, -1, 0)) > 0: ctypes.memset(state, 1, 9)
filled = os.urandom(32 << 20)
wait("0")
if libc.syscall(435, struct.pack("8Q", 1 << 32, 0, 0, 0, 17, 0, 0, 0), 64) == 0: os._exit(0)
os.wait(); wait("spawned")
"#;

#[test]
fn a_new_c_library_neither_brings_a_job_home_nor_costs_its_retained_memory() {
    let lab = still_lab!(3);
    let running = start(&lab, NEW_LIBRARY);
    tour(&lab, &["node2"]);
    expect_at(&lab, "spawned", "node2");
    assert!(lab.migrate_bytes("away", "home") < 16 << 20);
    go_on(&lab, "spawned");
    running.end().ok();
}

/// Copies a file as the `cat` of GNU coreutils 9.11 does, to a reader at home.
const SPLICES: &str = r#"
import ctypes, syslog
os.system("seq 999999 > in"); os.mkfifo("out"); has_log = os.path.lexists("/dev/log"); wait("0")
source, target, (reader, writer) = os.open("in", os.O_RDONLY), os.open("out", os.O_WRONLY), os.pipe()
while left := os.splice(source, writer, 1 << 19):
    while left: left -= os.splice(reader, target, left)
os.close(target); assert ctypes.CDLL(None).syncfs(source) == 0
if not has_log: syslog.syslog("to nobody")
wait("copied")
"#;

#[test]
fn a_guest_splices_to_a_pipe_at_home_and_syncs_its_disk() {
    let lab = still_lab!(3);
    let running = start(&lab, SPLICES);
    tour(&lab, &["node2"]);
    let slowly = "head -c 99999; touch full; until [ -e full.on ]; do sleep 0.1; done; cat";
    let reader = lab.start("node1", &format!("cd /srv/jobs; ({slowly}) < out | cmp - in"));
    expect_at(&lab, "full", "node2");
    lab.migrate_along("away", ["node3", "node2"]);
    go_on(&lab, "full");
    reader.end().ok();
    pass_at(&lab, "copied", "node2");
    running.end().ok();
}

/// The `cat` of BusyBox tries sendfile(2) on any input, and takes 0 for its end.
const COPIES: &str = include_str!("../../../programs/workloads/staying/copies.py");

#[test]
fn a_pipe_at_home_is_not_copied_like_an_empty_file() {
    let lab = still_lab!(3);
    toured(&lab, COPIES, &["node2", "node3"]);
}
