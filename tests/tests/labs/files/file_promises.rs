//! Compares what is on home's disk after a fault or a race with what a guest had been promised.

use std::time::{Duration, UNIX_EPOCH};
use systest::lab::{Lab, Running, wait_until};
use systest::setting;

/// Appends numbered records of many lengths to `log` until a write fails. After every 50th, it syncs the file and prints its
/// length. At the end it prints the error, and the bytes that all writes have reported.
const WRITER: &str = include_str!("../../../programs/files/file_promises/writer.py");

/// Starts the writer in `/srv/disk`, and lets it begin on node 2.
fn writer(lab: &Lab) -> Running {
    lab.put("writer.py", WRITER);
    let job = lab.start_away("writer", "cd /srv/disk && mosrun -J writer python3 /srv/writer.py >/srv/said");
    lab.sh("node1", "touch /srv/go").ok();
    job
}

fn lab() -> Lab {
    let lab = Lab::still(2, &["--bandwidth", "400mbit"]);
    lab.sh("node1", "mkdir /srv/disk").ok();
    lab
}

/// Checks that the log is a beginning of what the writer writes, and returns its length.
fn length_of_right_log(lab: &Lab) -> usize {
    let log = lab.sh("node1", "cat /srv/disk/log").ok().into_bytes();
    let (mut rest, mut number) = (&log[..], 0);
    while !rest.is_empty() {
        let record = format!("{number:8}").repeat(1 << (number % 18));
        let (found, behind) = rest.split_at(record.len().min(rest.len()));
        assert!(record.as_bytes().starts_with(found), "a wrong byte in record {number}");
        (rest, number) = (behind, number + 1);
    }
    log.len()
}

fn said(lab: &Lab) -> Vec<String> {
    lab.read("said").lines().map(Into::into).collect()
}

#[test]
fn a_lost_host_leaves_a_beginning_with_all_that_was_synced() {
    require_labs!();
    for fault in ["node", "shepherd"] {
        let lab = lab();
        let job = writer(&lab);
        wait_until("some syncs", || said(&lab).len() > 3);
        match fault {
            "node" => lab.verb("kill", &["node2"]).ok(),
            _ => lab.sh("node2", "pkill -9 -f '[m]igd shepherd host'").ok(),
        };
        assert_eq!(job.end().status, 121, "{fault}");
        let synced = said(&lab).iter().rev().find_map(|line| line.parse().ok()).expect("a length");
        assert!(length_of_right_log(&lab) >= synced, "{fault}");
    }
}

/// Writes a line every 10 ms until it gets `SIGTERM`. It then prints when each write began and ended.
const LOGGER: &str = include_str!("../../../programs/files/file_promises/logger.py");

#[test]
fn a_guest_is_never_further_ahead_of_home_than_the_write_lag() {
    require_labs!();
    let lab = lab();
    lab.put("logger.py", LOGGER);
    lab.set("write_lag=0");
    let job = lab.start_away("logger", "mosrun -J logger python3 /srv/logger.py");
    let now = || UNIX_EPOCH.elapsed().expect("a time").as_secs_f64();
    let length = || lab.length("disk/log");
    let write_on = || {
        let before = length();
        wait_until("further lines", || length() > before + 500);
    };
    let cuts = [0.0, 0.3].map(|lag| {
        lab.set(&format!("write_lag={lag}"));
        write_on();
        lab.verb("partition", &["node2"]).ok();
        let from = now();
        std::thread::sleep(Duration::from_millis(900));
        let until = now();
        lab.verb("heal", &[]).ok();
        (lag, from, until)
    });
    write_on();
    lab.sh("node1", "mosctl kill -s TERM job:logger").ok();
    let times: Vec<f64> =
        job.end().ok().split_whitespace().map(|time| time.parse().expect("a time")).collect();
    assert_eq!(length(), 5 * times.len() as u64 / 2);
    for (lag, from, until) in cuts {
        let unsent: Vec<_> = times.chunks(2).filter(|write| from < write[0] && write[1] < until).collect();
        let span = unsent.first().zip(unsent.last()).map(|(first, last)| last[0] - first[1]);
        assert!(
            span.is_none_or(|span| lag > 0.0 && span < lag),
            "{span:?} s of writes with a lag of {lag} s"
        );
    }
}

#[test]
fn a_full_disk_has_every_byte_that_a_write_has_reported() {
    require_labs!();
    let lab = lab();
    lab.sh("node1", "mount -t tmpfs -o size=9m small /srv/disk").ok();
    writer(&lab).end().ok();
    assert_eq!(said(&lab).last(), Some(&format!("ENOSPC {}", length_of_right_log(&lab))));
    assert_eq!(length_of_right_log(&lab), 9 << 20);
}

/// Writes lines to its output, to a log by two descriptors, and to places of a third file, in runs of random lengths.
const LINES: &str = r#"
import os, random, sys
sys.stdin.read(); random.seed(1)
files = [1, *(os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND) for _ in "ab"), os.open("places", os.O_WRONLY | os.O_CREAT)]
for run in range(300):
    file = random.choice(files)
    os.lseek(files[3], random.randrange(50000), 0)
    for line in range(random.choice([1, 2, 100])):
        os.write(file, b"job %d %s\n" % (run, b"x" * line))
"#;

#[test]
fn small_writes_keep_their_places_and_stay_whole_beside_another_writer() {
    require_labs!();
    let lab = lab();
    lab.put("lines.py", LINES);
    let run = |start: &str| {
        let both = format!("({start} & for n in $(seq 9999); do echo other; done; wait)");
        lab.start("node1", &format!("cd /srv/disk && {both} | grep -vx other >out && cksum * && rm *"))
    };
    let wanted = run("python3 /srv/lines.py </dev/null").end().ok();
    lab.sh("node1", "mkfifo /srv/go").ok();
    let job = run(
        "cat /srv/go | mosrun -J lines python3 /srv/lines.py & until [ -s log ]; do sleep 0.01; done; true",
    );
    lab.await_job("node1", "lines");
    lab.migrate("lines", "node2");
    lab.sh("node1", "echo >/srv/go").ok();
    assert_eq!(job.end().ok(), wanted);
}

#[test]
fn three_nodes_that_take_turns_under_a_lock_lose_no_update() {
    let ways = ["in_place", "at_the_end", "appended", "cut", "anew", "replaced", "by_name"];
    count_in_turns(&ways, setting("FILES_TURNS", 8));
}

#[test]
fn a_seek_finds_the_end_while_other_threads_ask_for_the_length() {
    count_in_turns(&["watched_end"], setting("FILES_TURNS", 80));
}

fn count_in_turns(ways: &[&str], turns: u32) {
    let lab = still_lab!(3);
    lab.put("turns.py", include_str!("../../../programs/files/file_promises/turns.py"));
    for way in ways {
        let program = format!("/usr/bin/python3 -S turns.py {way}");
        let jobs = ["node1", "node2", "node3"].map(|node| {
            let name = format!("{}-{node}", way.replace('_', "-"));
            let job = lab.start_job(&name, &format!("cd /srv && mosrun -J {name} {program} {turns}"));
            if node != "node1" {
                lab.migrate(&name, node);
            }
            job
        });
        lab.sh("node1", &format!("touch /srv/{way}.go")).ok();
        jobs.into_iter().for_each(|job| drop(job.end().ok()));
        assert_eq!(
            lab.sh("node1", &format!("cd /srv && {program}")).ok(),
            format!("{}\n", 6 * turns),
            "{way}"
        );
    }
}

/// Makes and renames files. After a restart, it prints those that are left.
const UNDONE: &str = r#"
import os, time
while not os.path.exists("/srv/go"): time.sleep(0.01)
if os.path.exists("/srv/made"): print(os.listdir()); exit()
for n in range(200):
    os.close(os.open(f"file{n}", os.O_WRONLY | os.O_CREAT))
    if n >= 100: os.rename(f"file{n}", f"last{n}")
time.sleep(1000)
"#;

#[test]
fn a_restart_takes_back_files_that_were_made_and_renamed_ahead() {
    require_labs!();
    let lab = lab();
    lab.put("undone.py", UNDONE);
    let job = lab.start_away(
        "undone",
        "cd /srv/disk && mosrun -J undone -A 1h -C /srv/saved /usr/bin/python3 /srv/undone.py",
    );
    lab.sh("node1", "mosctl checkpoint job:undone && touch /srv/go").ok();
    lab.await_file("disk/last199");
    lab.sh("node1", "touch /srv/made").ok();
    lab.sh("node2", "pkill -9 -f '[m]igd shepherd host'").ok();
    assert_eq!(job.end().ok(), "[]\n");
}

/// Makes the tree `$top`: 36 folders with four files each, in six others.
const TREE: &str = "for at in $top/{1..6}/{1..6}; do mkdir -p $at; touch $at/{a,b,c,d}; done";

#[test]
fn a_removal_leaves_mount_points_and_folders_that_are_not_empty() {
    require_labs!();
    let lab = lab();
    let guard = "for at in $top/?; do mount -t tmpfs -o size=4G over $at/2; mount --bind $at/3 $at/3; touch $at/4/kept; done";
    lab.sh("node1", &format!("cd /srv/disk; bash -ec 'for top in home away; do {TREE}; {guard}; done'")).ok();
    let remove = "find . -mindepth 1 ! -name kept -delete 2>&1 | sort; find | sort";
    let job = format!(
        "cd /srv/disk/away; mosrun -J remover sh -c 'until [ -e /srv/go ]; do sleep 0.01; done; {remove}'"
    );
    let job = lab.start_away("remover", &job);
    let wanted = lab.sh("node1", &format!("touch /srv/go; cd /srv/disk/home; {remove}")).ok();
    assert_eq!(job.end().ok(), wanted);
}

#[test]
fn a_restart_brings_back_folders_that_were_removed_ahead() {
    require_labs!();
    const REMOVER: &str = "until [ -e /srv/go ]; do sleep 0.01; done; [ -e /srv/gone ] && exec find tree; rm -r tree; sleep 1000";
    let lab = lab();
    let wanted = lab.sh("node1", &format!("cd /srv/disk; top=tree bash -ec '{TREE}'; find tree | sort")).ok();
    let job = lab.start_away(
        "remover",
        &format!("cd /srv/disk && mosrun -J remover -A 1h -C /srv/saved sh -c '{REMOVER}' | sort"),
    );
    lab.sh("node1", "mosctl checkpoint job:remover && touch /srv/go").ok();
    wait_until("the removal", || !lab.srv("node1", "disk/tree").exists());
    lab.sh("node1", "touch /srv/gone").ok();
    lab.sh("node2", "pkill -9 -f '[m]igd shepherd host'").ok();
    assert_eq!(job.end().ok(), wanted);
}

#[test]
fn a_time_of_last_access_that_is_set_alone_shows_at_once() {
    let lab = still_lab!(3);
    let program = r#"
os.system("mkdir -p rest/folder; touch rest/file; ln -s file rest/link"); wait("0")
os.system("""for name in rest/file rest/folder rest/link new; do
    echo >>new; cat new >/dev/null; sleep 0.5; stat $name $name $name >/dev/null
    touch -h -a -d @1900000000 $name; stat -c %X $name
done""")
wait("1")"#;
    assert_eq!(crate::steps::toured(&lab, program, &["node2", "node1"]), "1900000000\n".repeat(4));
}
