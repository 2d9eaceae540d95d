//! Tests System V shared memory in jobs that are away.

use crate::steps::{expect_at, go_on, pass_at, start, tour, toured};
use systest::lab::{Lab, wait_for};

const CALLS: &str = r#"
import ctypes, errno, struct
libc = ctypes.CDLL(None, use_errno=True); libc.shmat.restype = word = ctypes.c_long
READ_ONLY, REMOVE, get = 0o10000, 0, ctypes.string_at
def put(at, text): ctypes.memmove(at, text, len(text))
def users(id):
    found = ctypes.create_string_buffer(112)
    return struct.unpack_from("Q", found, 88)[0] if libc.shmctl(id, 2, found) == 0 else None
"#;

/// The first bytes that root finds in a segment at home, or the error. A node's first segments have the numbers 0, 1 and so on.
fn seen_at_home(lab: &Lab, id: u32) -> String {
    let look = "print(errno.errorcode[ctypes.get_errno()] if at < 0 else get(at).decode(), end=str())";
    lab.sh("node1", &format!("python3 -c '{CALLS}at = libc.shmat({id}, None, 0)\n{look}'")).ok()
}

fn segments(lab: &Lab) -> usize {
    lab.sh("node1", "cat /proc/sysvipc/shm").ok().lines().count() - 1
}

const FAMILY: &str = include_str!("../../../programs/memory/segments/family.py");

#[test]
fn private_segments_go_with_their_family() {
    let lab = still_lab!(3);
    toured(&lab, &format!("{CALLS}{FAMILY}"), &["node2", "node3", "node1", "node3", "node2", "node1"]);
    assert_eq!(segments(&lab), 0);
}

/// Each run is a new program that finds the segment by its number, as those of a fuzzer do.
const RUNS: &str = include_str!("../../../programs/memory/segments/runs.py");

#[test]
fn a_segment_is_attached_again_and_detached_away() {
    let lab = still_lab!(3);
    let job = start(&lab, &format!("{CALLS}CALLS = '''{CALLS}'''\n{RUNS}"));
    tour(&lab, &["node2", "node3", "node2", "node1", "node3"]);
    pass_at(&lab, "detached", "node1");
    assert_eq!(job.end().stderr, "");
    assert_eq!(segments(&lab), 0);
}

const ENDS_AWAY: &str = r#"
kept, unmapped, removed = (libc.shmat(libc.shmget(0, 4096, 0o600), None, 0) for _ in range(3))
libc.shmctl(2, REMOVE, None); put(kept, b"old")
wait("0")
put(unmapped, b"early"); libc.munmap(word(unmapped), 4096)
wait("1")
put(kept, b"last"); os._exit(0)
"#;

#[test]
fn nobody_at_home_writes_to_a_segment_before_its_contents_are_there() {
    let lab = still_lab!(3);
    let job = start(&lab, &format!("{CALLS}{ENDS_AWAY}"));
    expect_at(&lab, "0", "node1");
    lab.sh("node1", "migrate --dry-run job:away node2").ok();
    assert_eq!(seen_at_home(&lab, 0), "old");
    for to in ["node2", "node1", "node2"] {
        lab.migrate("away", to);
        assert_eq!(seen_at_home(&lab, 0), if to == "node1" { "old" } else { "EACCES" });
    }
    lab.sh("node1", "migrate --dry-run job:away home").ok();
    assert_eq!([0, 1, 2].map(|id| seen_at_home(&lab, id)), ["EACCES"; 3]);
    lab.sh("node1", "mosctl checkpoint job:away").complains("is saved only at home");
    go_on(&lab, "0");
    assert_eq!(
        wait_for("a free segment", || Some(seen_at_home(&lab, 1)).filter(|it| it != "EACCES")),
        "early"
    );
    pass_at(&lab, "1", "node2");
    job.end().ok();
    assert_eq!((seen_at_home(&lab, 0).as_str(), segments(&lab)), ("last", 2));
}

const OF_OTHERS: &str = r#"
at = libc.shmat(0, None, READ_ONLY); wait("0"); libc.shmdt(word(at))
at = libc.shmat(libc.shmget(0x4d, 4096, 0o1666), None, 0); wait("1"); libc.shmdt(word(at))
at = libc.shmat(libc.shmget(0, 4096, 0o400), None, READ_ONLY); wait("2"); libc.shmdt(word(at))
libc.shmat(libc.shmget(0, 4096, 0o600), None, 0)
if os.fork() == 0: os.fork() or wait("3"); os._exit(0)
os.wait(); wait("4")
"#;

#[test]
fn a_segment_that_others_may_use_keeps_its_job_at_home() {
    let lab = still_lab!(3);
    lab.sh("node1", &format!("python3 -c '{CALLS}libc.shmget(0, 4096, 0o666)'")).ok();
    let job = start(&lab, &format!("{CALLS}open('pid', 'w').write(str(os.getpid())){OF_OTHERS}"));
    for (step, why) in
        [("0", "has made"), ("1", "key 0x4d"), ("2", "to attach again"), ("4", "attached as well")]
    {
        crate::steps::await_step(&lab, step);
        let refused = lab.sh("node1", "migrate $(cat /srv/jobs/pid) node2").stderr;
        assert!(refused.contains("System V shared memory") && refused.contains(why), "{refused}");
        go_on(&lab, step);
    }
    go_on(&lab, "3");
    job.end().ok();
}
