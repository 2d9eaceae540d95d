//! Tests files with a name that a guest maps shared. The bytes must come home, into the very files that were mapped, and
//! other processes must see them as on one machine.

use crate::steps::await_step;
use std::fs;
use std::time::Duration;
use systest::lab::{Lab, Running, wait_for, wait_until};

/// Starts a script in `/srv/jobs` of node 1 as a job, and waits until it is ready.
fn start(lab: &Lab, job: &str, text: &str) -> Running {
    lab.put("jobs/script", text);
    let command = format!("cd /srv/jobs && mosrun -J {job} python3 script; echo $?");
    let running = lab.start("node1", &command);
    await_step(lab, "ready");
    lab.await_job("node1", job);
    running
}

fn contents(lab: &Lab, name: &str) -> Vec<u8> {
    fs::read(lab.srv("node1", "jobs").join(name)).expect("it can be read")
}

/// Moves two processes that wait for each other's writes, and compares the result with an unmoved run.
fn written_in_turns(as_user: bool) {
    let lab = still_lab!(3);
    lab.put("jobs/script", include_str!("../../../programs/works/mapped.py"));
    let job = |command: &str| match as_user {
        true => format!("exec runuser -u {} -- sh -c 'cd /srv/jobs && {command}'", lab.user()),
        false => format!("cd /srv/jobs && {command}"),
    };
    let mut running = lab.start_job("mapped", &job("mosrun -J mapped python3 script 500 end"));
    let mut ways = ["node2", "node3", "home", "node3", "home"].iter().cycle();
    // The job may have ended just before.
    let mut move_on = || {
        std::thread::sleep(Duration::from_millis(100));
        lab.sh("node1", &format!("migrate job:mapped {}", ways.next().expect("a cycle"))).status == 0
    };
    for _ in 0..5 {
        wait_until("a move", || move_on() || !running.runs());
    }
    lab.put("jobs/end", b"");
    while running.runs() {
        move_on();
    }
    let (said, written) = (running.end().ok(), contents(&lab, "mapped"));
    // The file begins with the number of the last turn.
    let rounds = u64::from_le_bytes(*written.first_chunk().expect("a turn")) / 2;
    fs::remove_file(lab.srv("node1", "jobs/mapped")).expect("removed");
    assert_eq!(said, lab.sh("node1", &job(&format!("python3 script {rounds}"))).ok());
    assert!(written == contents(&lab, "mapped"), "the file has other bytes than unmoved");
}

#[test]
fn files_mapped_shared_by_a_subtree_stay_one() {
    written_in_turns(false);
}

#[test]
fn files_mapped_shared_by_a_users_subtree_stay_one() {
    written_in_turns(true);
}

/// Maps files as a JVM does, without keeping a descriptor.
const MAPPING: &str = include_str!("../../../programs/memory/mapped_files/mapping.py");

/// A guest's mappings must not depend on the names of its files, which other processes change while it is away.
const NAMES: &str = include_str!("../../../programs/memory/mapped_files/names.py");

#[test]
fn mapped_files_that_are_renamed_removed_and_cut_at_home() {
    let lab = still_lab!(3);
    let running = start(&lab, "names", &format!("{MAPPING}{NAMES}"));
    lab.migrate("names", "node2");
    lab.put("jobs/away", b"");
    await_step(&lab, "written");
    // truncate(1) would open the file, and so bring the job home.
    let change =
        "mv renamed other && echo stranger > renamed && rm removed && perl -e 'truncate q(cut), 4096'";
    lab.sh("node1", &format!("cd /srv/jobs && {change}")).ok();
    lab.put("jobs/changed", b"");
    await_step(&lab, "done");
    lab.migrate_along("names", ["node3", "home"]);
    let other = contents(&lab, "other");
    assert_eq!((other.len(), &other[..5], &other[4096..4100]), (3 * 4096, &b"begin"[..], &b"away"[..]));
    assert_eq!(&other[5000..5003], b"new");
    assert_eq!(contents(&lab, "renamed"), b"stranger\n");
    assert_eq!(contents(&lab, "cut").len(), 4096, "nothing is written behind its end");
    assert!(!lab.srv("node1", "jobs/removed").exists());
    // From the next move on, the removed file goes with the process.
    lab.migrate_along("names", ["node2", "home"]);
    lab.put("jobs/home", b"");
    let as_written = "b'begin' b'away' b'new'\n";
    assert_eq!(running.end().ok(), format!("{as_written}{as_written}b'begin' b'\\x00\\x00\\x00'\n0\n"));
}

/// Stores behind the first end of its file as soon as a pipe tells it to. Its earlier stores are written back meanwhile.
const GROWS: &str = "
memory = mapped('data', 8 * 4096)
os.truncate('data', 4096)
orders = open('orders', 'r+b', 0)
say('ready')
for page in range(1, 8):
    orders.read(1)
    memory[page * 4096] = page
    say(f'stored{page}')
";

#[test]
fn a_mapping_grows_with_a_file_that_a_stranger_lengthens_by_name() {
    let lab = still_lab!(3);
    at_home(&lab, "mkfifo orders");
    let running = start(&lab, "grows", &format!("{MAPPING}{GROWS}"));
    for page in 1..8 {
        match page {
            1 | 5 => drop(lab.migrate("grows", &format!("node{}", 2 + page / 5))),
            3 => std::thread::sleep(Duration::from_millis(1500)),
            _ => {}
        }
        at_home(&lab, &format!("perl -e 'truncate q(data), {}; print q(x)' >orders", (page + 1) * 4096));
        await_step(&lab, &format!("stored{page}"));
    }
    assert_eq!(running.end().ok(), "0\n");
    let firsts: Vec<u8> = contents(&lab, "data").into_iter().step_by(4096).collect();
    assert_eq!(firsts, [0, 1, 2, 3, 4, 5, 6, 7]);
}

#[test]
fn who_else_uses_a_mapped_file_is_named() {
    let lab = still_lab!(2);
    let ends = "memory = mapped('data', 4096)\nsay('ready')\nwait_for('stop')\nprint(bytes(memory[:3]))\n";
    let running = start(&lab, "own", &format!("{MAPPING}{ends}"));
    let mapping = format!("{MAPPING}m = mapped('data', 4096)\nsay('other')\ntime.sleep(1000)\n");
    lab.put("jobs/mapping", mapping);
    let others = [
        ("exec python3 mapping", "maps as well"),
        ("exec 3>>data; > other; exec sleep 1000", "has open to be written"),
        ("exec 3<data; > other; exec sleep 1000", "has open"),
    ];
    for (command, words) in others {
        let other = lab.start("node1", &format!("cd /srv/jobs && echo $$ > pid && {command}"));
        await_step(&lab, "other");
        let pid = String::from_utf8(contents(&lab, "pid")).expect("a number");
        let expected = format!(
            "/srv/jobs/data: a file mapped shared and writable, which process {} {words}",
            pid.trim()
        );
        lab.sh("node1", "migrate job:own node2").fails(4, &expected);
        let explained = lab.sh("node1", "migrate job:own node2 --explain");
        let said = format!("{}{}", explained.stdout, explained.stderr);
        assert!(said.contains(&expected), "{expected:?} is not in: {said}");
        lab.sh("node1", &format!("kill -9 {pid}")).ok();
        other.end();
        fs::remove_file(lab.srv("node1", "jobs/other")).expect("removed");
    }
    lab.migrate_along("own", ["node2", "home"]);
    lab.put("jobs/stop", b"");
    assert_eq!(running.end().ok(), "b'\\x00\\x00\\x00'\n0\n");
}

/// Holds a robust futex in a file, which the kernel marks when the process ends. A guest that has moved on ends too,
/// and its mark must not appear.
const ROBUST: &str = include_str!("../../../programs/memory/mapped_files/robust.py");

#[test]
fn the_end_of_a_guest_that_has_moved_on_is_not_seen() {
    let lab = still_lab!(3);
    let running = start(&lab, "robust", &format!("{MAPPING}{ROBUST}"));
    for to in ["node2", "home", "node3", "node2", "home", "node2", "home"] {
        lab.migrate("robust", to);
        std::thread::sleep(Duration::from_millis(100));
    }
    lab.put("jobs/stop", b"");
    assert_eq!(running.end().ok(), "0\n");
    // Only the last end must be visible, by the kernel's FUTEX_OWNER_DIED.
    assert_eq!(contents(&lab, "robust")[75] & 0x40, 0x40);
}

/// Starts `mapper.c` as the job `mapper`, beside a file `data` that begins with `a`.
fn start_mapper(lab: &Lab) -> Running {
    lab.put("jobs/mapper.c", include_str!("../../../programs/memory/mapped_files/mapper.c"));
    at_home(lab, "cc mapper.c -o mapper && mkfifo orders answers && echo a >data");
    lab.start_job("mapper", "cd /srv/jobs && mosrun -J mapper ./mapper; echo $?")
}

/// Runs a script in which `ask` gives the mapper an order, and `put` writes the first byte of `data`.
#[track_caller]
fn at_home(lab: &Lab, script: &str) -> String {
    let functions = "ask() { echo $* >orders; head -1 answers | tr -d '.\n'; }; put() { printf $1 1<>data; }";
    lab.sh("node1", &format!("cd /srv/jobs; {functions}; {script}")).ok()
}

/// The mapper's node, when it has taken an order and does not move.
fn place(lab: &Lab) -> String {
    at_home(lab, "ask nothing");
    let job =
        wait_for("the end of its move", || lab.job("node1", "mapper").filter(|job| job["state"] != "moving"));
    job["node"].as_str().expect("a name").into()
}

#[test]
fn a_mapping_for_reading_stays_away_until_somebody_writes() {
    let lab = still_lab!(3);
    let running = start_mapper(&lab);
    at_home(&lab, "ask map data r");
    lab.migrate_along("mapper", ["node2", "node3"]);
    assert_eq!(at_home(&lab, "exec 3<data; head -c1 data; ask get"), "aa");
    assert_eq!(place(&lab), "node3");
    let refused = at_home(&lab, "exec 3<>data; put b; ask get; ! migrate job:mapper node2 --explain 2>&1");
    assert!(refused.starts_with('b'), "{refused}");
    assert_eq!(place(&lab), "node1");
    let refused = at_home(&lab, "exec 3<>data; ! migrate job:mapper node2 2>&1");
    assert!(refused.contains("data: a file mapped shared, which process"), "{refused}");
    // A mapping that is made away is guarded too, as long as it lasts.
    lab.migrate("mapper", "node2");
    assert_eq!(at_home(&lab, "ask unmap; put c; ask map data r; ask get"), "c");
    assert_eq!(place(&lab), "node2");
    assert_eq!(at_home(&lab, "mosrun --on node3 sh -c 'printf d 1<>data'; ask get; ask unmap"), "d");
    assert_eq!(place(&lab), "node1");
    lab.migrate("mapper", "node2");
    assert_eq!(at_home(&lab, "exec 3<>data; ask map data r; printf e >&3; ask get; echo end >orders"), "e");
    assert_eq!(running.end().ok(), "0\n");
}

#[test]
fn an_installed_file_that_is_mapped_is_not_written_unseen() {
    let lab = still_lab!(2);
    let running = start_mapper(&lab);
    at_home(&lab, "mount -t tmpfs opt /opt && cp data /opt");
    lab.migrate("mapper", "node2");
    assert_eq!(at_home(&lab, "ask map /opt/data r; ask get; head -c1 /opt/data"), "aa");
    assert_eq!(place(&lab), "node2");
    assert_eq!(at_home(&lab, "printf b 1<>/opt/data; ask get; echo end >orders"), "b");
    assert_eq!(running.end().ok(), "0\n");
}

#[test]
fn readers_see_each_store_and_only_one_that_stays_brings_the_job_home() {
    let lab = still_lab!(3);
    let running = start_mapper(&lab);
    for how in ["w", "p"] {
        lab.migrate("mapper", "node2");
        at_home(&lab, &format!("rm data; echo a >data; ask map data {how}"));
        // Older hosts send a guest home for such a mapping.
        if linux::kernel::version() < (6, 7) {
            lab.migrate("mapper", "node2");
        }
        assert_eq!(at_home(&lab, "for c in $(seq 9); do ask put $c; head -c1 data; done"), "123456789");
        assert_eq!(place(&lab), "node2");
        // The guest gets a signal in its pause, and must not run before it is home.
        let stays = "exec 3<data; migrate job:mapper node3 >/dev/null 2>&1; mosctl kill -s WINCH job:mapper >/dev/null
                     ask put e; head -c1 <&3";
        assert_eq!(at_home(&lab, stays), "e");
        assert_eq!(place(&lab), "node1");
        lab.migrate("mapper", "node2");
        let far =
            "for c in f g; do ask put $c; mosrun --on node3 head -c1 data; done; put h; ask get; ask unmap";
        assert_eq!(at_home(&lab, far), "fgh");
    }
    at_home(&lab, "echo end >orders");
    assert_eq!(running.end().ok(), "0\n");
}

/// Counts in 64 pages. Every word in them shows when and where it was written. The further memory makes a move long.
const COUNTING: &str = "
much = os.urandom(1 << 20) * 80
memory, count = mapped('counts', 64 * 4096), 0
while not os.path.exists('stop'):
    count += 1
    for page in range(64): struct.pack_into('<Q', memory, page * 4096 + 8 * (count % 500), count)
    if count == 600: say('ready')
    time.sleep(0.001)
print(count, flush=True)
";

fn words(bytes: &[u8]) -> Vec<u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}

/// Checks that the file has only words that were written to their places, and none older than before.
fn check_counts(now: &[u8], before: &[u8]) {
    assert_eq!(now.len(), 64 * 4096);
    for (at, (now, before)) in words(now).into_iter().zip(words(before)).enumerate() {
        let place = at as u64 % 512;
        assert!(now == 0 && place >= 500 || now % 500 == place, "word {at} is {now}");
        assert!(now >= before, "word {at} went back from {before} to {now}");
    }
}

#[test]
fn the_host_is_lost_with_a_mapped_file() {
    let lab = still_lab!(3, "--bandwidth", "400mbit");
    // Without retained memory, all of the job's memory moves each way.
    lab.set("keep_memory_ms=0");
    let running = start(&lab, "counts", &format!("{MAPPING}{COUNTING}"));
    // A host that is lost on the way out costs nothing.
    let moving = lab.begin_move("counts", "node2", 8);
    lab.kill_host_shepherds("node2");
    assert_ne!(moving.end().status, 0);
    lab.migrate("counts", "node3");
    let before = contents(&lab, "counts");
    check_counts(&before, &vec![0; 64 * 4096]);
    // A host that is lost on the way home costs the guest, but not the bytes that were written back.
    let moving = lab.begin_move("counts", "home", 8);
    lab.kill_host_shepherds("node3");
    assert_ne!(moving.end().status, 0);
    assert_eq!(running.end().ok(), "121\n");
    check_counts(&contents(&lab, "counts"), &before);
}

#[test]
fn the_link_is_cut_from_a_mapped_file() {
    let lab = still_lab!(2, "--bandwidth", "400mbit");
    lab.set("keep_memory_ms=0");
    lab.set("patience=4s");
    let running = start(&lab, "counts", &format!("{MAPPING}{COUNTING}"));
    lab.migrate("counts", "node2");
    let before = contents(&lab, "counts");
    let moving = lab.begin_move("counts", "home", 8);
    lab.verb("partition", &["node2"]).ok();
    assert_ne!(moving.end().status, 0);
    assert_eq!(running.end().ok(), "121\n");
    let after = contents(&lab, "counts");
    check_counts(&after, &before);
    lab.verb("heal", &[]).ok();
    lab.await_gone(&["node2"], "python3 script");
    assert!(contents(&lab, "counts") == after, "nothing comes later");
}

#[test]
fn a_store_that_finds_no_room_ends_the_job_as_at_home() {
    let lab = still_lab!(2);
    let running = start_mapper(&lab);
    at_home(&lab, "mkdir small && mount -t tmpfs -o size=128k small small && truncate -s 1M small/file");
    let refused = at_home(&lab, "ask map small/file w; ! migrate job:mapper node2 2>&1 && ask unmap");
    assert!(refused.contains("for whose holes its disk has no room"), "{refused}");
    lab.migrate("mapper", "node2");
    at_home(&lab, "ask map small/file w; echo fill >orders");
    assert_eq!(running.end().stdout, "135\n");
}

/// Writes through memory away, and ends at once in the way that its second argument names.
const ENDS: &str = include_str!("../../../programs/memory/mapped_files/ends.py");

#[test]
fn the_last_writes_are_home_when_the_parent_hears_of_any_end() {
    let lab = still_lab!(2);
    lab.put("jobs/script", ENDS);
    // Older kernels send a guest home for such a mapping.
    let places = if linux::kernel::version() < (6, 7) { 2 } else { 4 };
    for place in ["home", "child", "away", "mprotect"].into_iter().take(places) {
        for how in ["exit", "abort", "exec", "TERM", "KILL", "munmap"] {
            let run = format!(
                "cd /srv/jobs; rm -f ready moved done; ulimit -c 0; mosrun python3 script {place} {how} &
                 until [ -e ready ]; do sleep 0.01; done; migrate $! node2 >&2; touch moved
                 case {how} in TERM|KILL|munmap) until [ -s done ]; do sleep 0.01; done; esac
                 case {how} in TERM|KILL) kill -{how} $(cat done); esac
                 [ {how} = munmap ] || wait; tail -c 1 data; tr -d x <data | wc -c
                 [ {how} != munmap ] || kill $(cat done); wait"
            );
            assert_eq!(lab.sh("node1", &run).ok(), "x0\n", "{place} {how}");
        }
    }
}
