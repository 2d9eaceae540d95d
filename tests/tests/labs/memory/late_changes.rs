//! Tests changes that a job makes while its memory is being copied, and that its image does not show.

use systest::lab::Lab;
use systest::setting;

/// Runs its first argument, and its second one when a part of its memory has been sent. `outside` starts a process that is no
/// descendant.
const JOB: &str = include_str!("../../../programs/memory/late_changes/job.py");

/// Moves the job from the node `$3` or from home, to the node `$4` or to node 2.
const MOVE: &str = r#"mkdir /srv/$$; cd /srv/$$; echo text >file
[ "$4" = node1 ] && column=2 || column=10
sent() { awk -v column=$column '$1 != "lo:" { sum += $column } END { print sum }' /proc/net/dev; }
mosrun /usr/bin/python3 -S ../job.py "$1" "$2" & job=$!
until [ -e begun ]; do sleep 0.02; done
[ -z "$3" ] || migrate $job $3 >/dev/null
touch fill; until [ -e ready ]; do sleep 0.02; done
before=$(sent); migrate $job ${4:-node2} 2>&1 &
while [ $(sent) -lt $((before + 500000)) ] && kill -0 $!; do sleep 0.02; done
touch go; wait $!; touch end; wait $job"#;

fn lab(nodes: u32) -> Lab {
    let lab = Lab::still(nodes, &["--bandwidth", "20mbit"]);
    lab.put("job.py", JOB);
    lab.put("move", MOVE);
    lab
}

#[test]
fn a_job_stays_that_enters_a_sandbox_or_shares_memory_during_its_move() {
    require_labs!();
    let lab = lab(2);
    let shift = "libc.unshare(0x80); open('/proc/self/timens_offsets', 'w').write('monotonic 1 0'); \
                 new = os.open('/proc/self/ns/time_for_children', 0); libc.setns(new, 0); os.close(new)";
    for (first, then, words) in [
        ("", "libc.unshare(0x40000000)", "another net namespace"),
        ("", "os.chroot('.'); top = ''", "(chroot)"),
        ("", shift, "just entered another time namespace"),
        ("outside(lambda: after('go') or mapped()); own = mapped()", "", "maps as well"),
        ("outside(mapped); after('done')", "own = mapped()", "maps as well"),
        ("own = mmap.mmap(-1, 4096)", "outside()", "with process"),
        ("own = os.memfd_create('own')", "outside()", "has open as well"),
    ] {
        let ran = lab.sh("node1", &format!("sh /srv/move \"{first}\" \"{then}\""));
        assert!(ran.stdout.contains(words) && ran.stderr.is_empty() && ran.status == 0, "{then}: {ran:?}");
    }
}

/// A build's daemon begins a session of its own at any moment.
#[test]
fn a_move_is_made_again_if_the_job_begins_a_session_meanwhile() {
    require_labs!();
    let lab = lab(3);
    let then = "os.setsid(); after('end'); print(os.getsid(0) == os.getpid())";
    for (from, way) in [("''", "node1 -> node2"), ("node3", "node3 -> node2")] {
        let said = lab.sh("node1", &format!("sh /srv/move '' \"{then}\" {from}")).ok();
        assert!(said.contains(way) && said.ends_with("True\n"), "{said}");
    }
}

#[test]
fn a_move_succeeds_if_a_process_loses_its_parent_meanwhile() {
    require_labs!();
    let lab = lab(3);
    let first = "if not os.fork():
    parent = os.getpid()
    if os.fork(): after('go')
    else: after('end'); print(os.getppid() != parent, flush=True); os.mkdir('told')
    os._exit(0)";
    for (from, way) in [("''", "node1 -> node2"), ("node3", "node3 -> node2")] {
        let command = format!("sh /srv/move \"{first}\" \"os.wait(); after('told')\" {from}");
        let said = lab.sh("node1", &command).ok();
        assert!(said.contains(way) && said.ends_with("True\n"), "{said}");
    }
}

#[test]
fn the_next_host_knows_the_name_that_a_guest_has_given_its_directory() {
    require_labs!();
    let then = "os.rename('../old', '../new'); after('end'); print(os.getcwd())";
    let said = lab(3)
        .sh("node1", &format!("sh /srv/move \"os.mkdir('old'); os.chdir('old')\" \"{then}\" node3"))
        .ok();
    assert!(said.contains("node3 -> node2") && said.ends_with("/new\n"), "{said}");
}

/// Appends a page, waits, and reads it through a mapping. Python's own `mmap` would ask for the file's length just before.
const GROWS: &str = "for page in range(1, 9999):
    with open('file', 'r+b') as end: end.seek(page << 12); end.write(b'x')
    time.sleep(0.05)
    assert ctypes.string_at((at or mapped()) + (page << 12), 1) == b'x'
    if os.path.exists('end'): break";

#[test]
fn a_mapping_shows_what_a_job_has_appended_to_the_file_during_its_move() {
    require_labs!();
    let lab = lab(3);
    let first = "libc.mmap.restype = ctypes.c_size_t; file = os.open('file', os.O_RDONLY); \
                 mapped = lambda: libc.mmap(0, 9999 << 12, mmap.PROT_READ, mmap.MAP_PRIVATE, file, 0)";
    for (from, at) in [("''", "0"), ("node3", "0"), ("''", "mapped()")] {
        let said = lab.sh("node1", &format!("sh /srv/move \"{first}; at = {at}\" \"{GROWS}\" {from}")).ok();
        assert!(said.contains("-> node2"), "{from}, {at}: {said}");
    }
}

#[test]
fn a_job_that_appends_during_its_move_knows_its_position() {
    require_labs!();
    let lab = lab(3);
    let first = "log = os.open('file', os.O_WRONLY | os.O_APPEND); length = 5";
    let then = "while not os.path.exists('end'):
    time.sleep(0.05); length += os.write(log, b'x'); assert os.lseek(log, 0, os.SEEK_CUR) == length
os.write(log, b'x'); assert os.lseek(log, 0, os.SEEK_CUR) == length + 1";
    for from in ["''", "node3"] {
        let said = lab.sh("node1", &format!("sh /srv/move \"{first}\" \"{then}\" {from}")).ok();
        assert!(said.contains("-> node2"), "{from}: {said}");
    }
}

/// The job closes a program that it has written and a file that it has locked. It ends long before its memory is copied.
const CLOSES: &str = "program.close(); assert os.spawnl(os.P_WAIT, './program', 'program') == 0
fcntl.flock(lock, fcntl.LOCK_EX); lock.close()
for _ in range(3):
    with open('file') as lock: fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
os._exit(0)";

#[test]
fn a_file_that_a_job_closes_during_its_move_is_closed() {
    require_labs!();
    let lab = lab(3);
    let first = "import fcntl; size = 64 << 20; lock, program = open('file'), open('program', 'w'); \
                 program.write('#!/bin/sh'); program.flush(); os.chmod('program', 0o755)";
    for (from, to) in [("''", "node2"), ("node3", "node2"), ("node2", "node1")] {
        let said = lab.sh("node1", &format!("sh /srv/move \"{first}\" \"{CLOSES}\" {from} {to}")).ok();
        assert!(said.contains("ended"), "{from}: {said}");
    }
}

/// The moves follow each other without a pause, so the ends of jobs and of shepherds fall into every step of a move.
#[test]
fn jobs_that_end_between_quick_moves_are_never_taken_for_lost() {
    let lab = lab!(3, "--cpus-per-node", "0");
    let script = "mosctl policy set balance=off >/dev/null
        for via in node1 node3; do for n in $(seq 10 2 21); do
            mosrun --on node2 sh -c \"sleep 0.3; sleep 0.$n\" & job=$!; sleep 0.15
            while kill -0 $job; do migrate $job $via; migrate $job node2; done 2>&1; wait $job || exit
        done; done";
    let said = lab.sh("node1", script).ok() + &lab.log("node1");
    assert!(
        said.contains("it has ended") && !said.contains("was lost") && !said.contains("has died"),
        "{said}"
    );
}

/// Sends each signal in the middle of a freeze, which lasts as long as the copy.
const SIGNALS: &str = include_str!("../../../programs/memory/late_changes/signals.sh");

#[test]
fn a_job_is_stopped_and_continued_by_signals_that_come_in_its_freeze() {
    require_labs!();
    assert_eq!(lab(3).sh("node1", SIGNALS).ok(), "");
}

/// The signals fall into every step of a move, and into the calls that a deputy makes for its guest's locks.
#[test]
fn no_stop_and_no_close_is_lost_between_quick_moves() {
    let lab = still_lab!(3);
    lab.put("stops.py", include_str!("../../../programs/memory/late_changes/stops.py"));
    let rounds = setting("STOP_ROUNDS", 10);
    for kind in ["process", "group"] {
        lab.sh("node1", &format!("python3 /srv/stops.py {kind} {rounds}")).ok();
    }
}
