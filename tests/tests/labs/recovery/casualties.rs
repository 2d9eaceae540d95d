//! Kills single processes of a job during its moves. The job must notice no more than their ends.

use crate::steps::{await_step, expect_at, go_on, move_at, start};
use std::fs;
use systest::lab::wait_until;
use systest::setting;

const NODES: [&str; 3] = ["node1", "node2", "node3"];

/// Kills a deputy, a guest or a half-made copy of one now and then, and lists them.
const KILLER: &str = "cd /srv; until [ -e peace ]; do
    sleep 0.$(shuf -n1 -i0-6)$(shuf -n1 -i0-9); pid=$(pgrep -x casualty | shuf -n1)
    if kill -9 $pid; then echo $pid >>killed; fi
done";

#[test]
fn a_parent_hears_of_each_kill_and_of_nothing_else() {
    let moves = setting("CASUALTY_MOVES", 15);
    let lab = still_lab!(3);
    lab.put("parent.c", include_str!("../../../programs/recovery/casualties/casualties.c"));
    lab.sh("node1", "cd /srv && cc -pthread parent.c -o parent && cp /bin/sleep casualty").ok();
    let mut job = lab.start("node1", "cd /srv; mosrun -J parent ./parent >said 2>&1");
    let said = || lab.read("said");
    lab.await_file("begun");
    let killers = NODES.map(|node| lab.start(node, KILLER));
    let manners = ["", "--stop", "--post-copy"].iter().cycle();
    for (to, manner) in ["node2", "home", "node3", "node2", "home"].iter().cycle().zip(manners).take(moves) {
        let moved = lab.sh("node1", &format!("migrate {manner} job:parent {to}"));
        assert!(job.runs() && !moved.stderr.contains("the process is gone"), "{moved:?} {}", said());
    }
    for (node, killer) in NODES.into_iter().zip(killers) {
        fs::write(lab.srv(node, "peace"), "").expect("written");
        killer.end();
    }
    lab.put("end", "");
    wait_until("its end", || !job.runs());
    assert!(job.end().status == 0 && said().trim().parse().is_ok_and(|ends: u32| ends > 0), "{}", said());
    for node in NODES {
        let look = "ps -eo comm,args | grep -E '^(casualty|bystander|parent|mos-witness)|[s]hepherd ho'";
        wait_until("the ends of all", || lab.sh(node, look).stdout.is_empty());
    }
}

/// A parent and its child with memory of their own, which they have not touched since the move began.
const TWO: &str = r#"
import subprocess, zlib
wait("0")
child = subprocess.Popen(["perl", "-e", "$0 = 'casualty'; $| = 1; read STDIN, $all, 20 << 20; print 1;"
                          "$SIG{USR1} = sub { system 'touch forked' }; sleep while 1"],
                         stdin=open("/dev/urandom"), stdout=subprocess.PIPE)
memory = os.urandom(4 << 20); before = zlib.crc32(memory); child.stdout.read(1)
wait("1")
print(child.wait(), zlib.crc32(memory) == before)
"#;

#[test]
fn late_pages_that_die_with_a_process_end_only_that_one() {
    let lab = still_lab!(3);
    for (from, to) in [("node1", "node2"), ("node2", "node3"), ("node2", "node1")] {
        lab.sh("node1", "rm -f /srv/jobs/*; mosctl policy set migration_bandwidth=0").ok();
        let running = start(&lab, TWO);
        move_at(&lab, "0", "node1", from);
        expect_at(&lab, "1", from);
        lab.until("node1", "pgrep -x casualty");
        lab.set("migration_bandwidth=3000000");
        let moving = lab.start("node1", &format!("migrate --post-copy job:away {to}"));
        let runs =
            "cd /proc/$(pgrep -x casualty) && grep -q '^TracerPid:.0' status && grep '^SigBlk:.0*$' status";
        lab.until(to, runs);
        lab.sh(to, "kill -USR1 $(pgrep -x casualty)").ok();
        // A child that has ended misses nothing.
        await_step(&lab, "forked");
        lab.sh(from, "kill -9 $(pgrep -ox casualty)").ok();
        go_on(&lab, "1");
        assert_eq!(running.end().ok(), "-9 True\n", "from {from} to {to}");
        moving.end();
    }
}

#[test]
fn a_deputy_keeps_its_command_line_when_a_way_home_is_given_up() {
    let lab = still_lab!(3);
    let running = start(&lab, r#"wait("0"); memory = os.urandom(20 << 20); wait("1")"#);
    crate::steps::tour(&lab, &["node2"]);
    expect_at(&lab, "1", "node2");
    lab.set("migration_bandwidth=1000000");
    assert_ne!(lab.sh("node1", "migrate --no-post-copy --timeout 1s job:away home").status, 0);
    lab.sh("node1", "pgrep -fx '/usr/bin/python3 job.py'").ok();
    go_on(&lab, "1");
    running.end().ok();
}
