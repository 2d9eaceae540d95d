//! Large reads and writes that a freeze meets half way. The program must get all of their bytes from one call.

use crate::steps::{WAIT, await_step, children, go_on, start, toured};
use systest::lab::wait_until;

const TRANSFERS: &str = include_str!("../../../programs/io/transfers/transfers.py");

#[test]
fn no_move_shortens_a_transfer() {
    let lab = still_lab!(3);
    let ways = ["node2", "node3", "node1 --stop", "node2 --post-copy", "node3 --stop", "node1 --post-copy"];
    assert_eq!(toured(&lab, TRANSFERS, &ways), "wrong:\n");
}

#[test]
fn an_image_has_the_rest_of_a_transfer() {
    let lab = still_lab!(3);
    lab.put("jobs/job.py", format!("{WAIT}{TRANSFERS}"));
    let mut running =
        lab.start("node1", "cd /srv/jobs; /usr/bin/python3 job.py >said 2>&1 & echo $! >pid; wait");
    for step in 0..6 {
        await_step(&lab, &step.to_string());
        if step % 3 == 0 {
            lab.sh("node1", &format!("cd /srv/jobs; migckpt dump $(cat pid) --to image{step}")).ok();
            running.end();
            running = lab.start("node1", &format!("migckpt restore /srv/jobs/image{step}"));
        }
        go_on(&lab, &step.to_string());
    }
    running.end().ok();
    assert_eq!(lab.sh("node1", "cat /srv/jobs/said").ok(), "wrong:\n");
}

/// `python3 -u` drops what a write has left.
#[test]
fn slow_readers_get_all_bytes_through_moves_and_a_cut() {
    let lab = still_lab!(3);
    let script = r#"cd /srv/jobs
        sip() { for n in 0 1 2 3; do head -c 300000; touch $1$n; until [ -e $n.on ]; do sleep 0.05; done; done; cat; }
        say() { /usr/bin/python3 -uc 'print("x" * 4999999)'; }
        if [ "$1" ]; then say | sip inside | wc -c >count & say; wait
        else mosrun -J away sh job.sh job | sip outside | wc -c; cat count; fi"#;
    lab.put("jobs/job.sh", script);
    let running = lab.start("node1", "sh /srv/jobs/job.sh");
    for (step, to) in [Some("node2"), None, Some("node3"), Some("node1")].into_iter().enumerate() {
        await_step(&lab, &format!("inside{step}"));
        await_step(&lab, &format!("outside{step}"));
        if let Some(to) = to {
            lab.migrate("away", to);
        } else {
            lab.verb("partition", &["node2"]).ok();
            lab.until("node2", "pgrep -r t python3");
            lab.verb("heal", &[]).ok();
        }
        go_on(&lab, &step.to_string());
    }
    assert_eq!(running.end().ok(), "5000000\n5000000\n");
}

/// To a host's kernel, the writer has the lock of a file.
#[test]
fn a_fifo_is_removed_while_its_writer_waits() {
    let lab = still_lab!(3);
    let program = include_str!("../../../programs/io/transfers/removed_fifo.py");
    assert_eq!(toured(&lab, program, &["node2", "node1"]), "True 0\n");
}

/// Writers that append take turns at that lock, like all writers before Linux 6.2.
#[test]
fn writers_that_wait_for_each_other_move_and_get_signals() {
    let lab = still_lab!(3);
    let program = include_str!("../../../programs/io/transfers/appenders.py");
    let running = start(&lab, program);
    let writers = children(&lab, 5);
    lab.migrate("away", "node2");
    go_on(&lab, "away");
    wait_until("writers that wait", || lab.sh("node2", "pgrep -cr D python3").stdout == "4\n");
    for pid in writers.iter().rev() {
        lab.sh("node1", &format!("kill -USR1 {pid}")).ok();
        await_step(&lab, &format!("told{pid}"));
    }
    lab.migrate("away", "home");
    go_on(&lab, "0");
    assert_eq!(running.end().ok(), "{163840} {0}\n");
}
