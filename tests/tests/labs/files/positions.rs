//! Tests files whose position a job shares with processes at home, or with its other processes elsewhere.

use crate::steps::{await_step, start};
use systest::lab::wait_until;

#[test]
fn seeks_copies_and_named_offsets_act_as_at_home() {
    let lab = still_lab!(3);
    lab.put("jobs/script", include_str!("../../../programs/files/positions/positions.sh"));
    let run = |nodes: &str| lab.sh("node1", &format!("cd /srv/jobs && bash script {nodes} 2>&1")).ok();
    let at_home = run("");
    assert!(!at_home.contains("failed"), "{at_home}");
    assert_eq!(run("node2"), at_home);
    assert_eq!(run("node2 node3"), at_home);
}

#[test]
fn writers_of_one_log_lose_no_line_through_their_moves() {
    const WRITER: &str = r#"$| = 1; until (-e "enough") { print "$ARGV[0] ", ++$n, "\n"; select undef, undef, undef, 0.001 } warn "$n\n""#;
    let lab = still_lab!(3);
    lab.put("jobs/w.pl", WRITER);
    let writers = "perl w.pl home & mosrun -J one perl w.pl one & mosrun -J two sh -c 'perl w.pl a & perl w.pl b; wait'";
    let running = lab.start("node1", &format!("cd /srv/jobs && {{ {writers}; wait; }} 2>&1 >log"));
    wait_until("the writers", || lab.processes("node1").len() == 4);
    for to in ["node2", "home", "node2", "node3", "home", "--stop node3", "--stop home"] {
        lab.sh("node1", &format!("migrate job:one {to} && migrate job:two {to}")).ok();
    }
    lab.sh("node1", "touch /srv/jobs/enough").ok();
    let written: usize =
        running.end().ok().lines().map(|count| count.parse::<usize>().expect("a count")).sum();
    let check = "awk 'NF != 2 || $2 != ++seen[$1] { print; exit 1 } END { print NR }' /srv/jobs/log";
    assert_eq!(lab.sh("node1", check).ok(), format!("{written}\n"));
}

#[test]
fn workers_on_three_nodes_read_their_parents_file() {
    const POOL: &str = include_str!("../../../programs/files/positions/pool.py");
    run_apart(POOL);
}

/// Runs a program with three workers, each on a node of its own.
fn run_apart(program: &str) {
    let lab = still_lab!(3);
    let running = start(&lab, program);
    (0..3).for_each(|worker| await_step(&lab, &format!("apart{worker}")));
    wait_until("the workers", || lab.processes("node1").len() == 4);
    lab.sh("node1", "cd /srv/jobs && migrate $(cat pid1) node2 && migrate $(cat pid2) node3 && touch apart0.on apart1.on apart2.on").ok();
    running.end().ok();
}

#[test]
fn appends_from_three_nodes_stay_whole() {
    const WRITERS: &str = include_str!("../../../programs/files/positions/writers.py");
    run_apart(WRITERS);
}

#[test]
fn each_way_to_read_sees_each_way_to_write() {
    let lab = still_lab!(3);
    lab.put("rereads.c", include_str!("../../../programs/files/positions/rereads.c"));
    lab.sh("node1", "cd /srv && cc -w rereads.c -o rereads && mkfifo -m 666 orders answers && chmod 777 .")
        .ok();
    let script = "cd /srv; ./rereads home & exec 3<>file; mosrun -J away ./rereads; wait";
    let running =
        lab.start_away("away", &format!("setpriv --reuid 1234 --regid 1234 --clear-groups sh -c '{script}'"));
    lab.sh("node1", "touch /srv/moved").ok();
    assert_eq!(running.end().ok(), "done\n");
    assert!(!lab.sh("node1", "mosctl history").ok().contains("node2 -> node1"));
}

/// Appends records to a file beside another process, and finds each of them before its position.
const APPENDER: &str = r#"
import os, sys
log, turn = os.open("/srv/jobs/log", os.O_RDWR | os.O_APPEND | os.O_CREAT), 0
while not os.path.exists("/srv/jobs/end"):
    turn += 1
    record = b"%s %8d\n" % (sys.argv[1].encode(), turn)
    os.write(log, record) if turn % 2 else os.writev(log, [record[:2], record[2:]])
    assert os.pread(log, len(record), os.lseek(log, 0, os.SEEK_CUR) - len(record)) == record, turn
"#;

#[test]
fn the_position_after_an_append_is_true_although_a_freeze_comes_meanwhile() {
    let lab = still_lab!(3, "--round-trip", "2ms");
    lab.put("appender.py", APPENDER);
    let (stays, moves) = (
        lab.start("node1", "python3 /srv/appender.py a"),
        lab.start("node1", "mosrun -J b python3 /srv/appender.py b"),
    );
    lab.await_job("node1", "b");
    let moved = lab.sh("node1", "for turn in $(seq 12); do migrate job:b node$((2 + turn % 2)) || break; sleep 0.1; done; touch /srv/jobs/end");
    for appender in [moves, stays] {
        appender.end().ok();
    }
    assert_eq!(moved.stderr, "");
}
