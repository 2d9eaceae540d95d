//! Tests that no word of a process overtakes what the process has done before, whichever nodes it and its hearer are on.

use crate::steps::{await_step, children, go_on, start, tour, toured};
use systest::setting;

#[test]
fn a_close_has_its_effect_when_another_process_hears_of_it() {
    let lab = still_lab!(3);
    lab.put("jobs/deeds.py", include_str!("../../../programs/io/order/deeds.py"));
    for (word, nodes) in [("", "node2 -"), ("", "- node2"), ("", "node2 node3"), ("BY_SIGNAL=1", "node2 -")] {
        let command = format!(
            "cd $(mktemp -d -p /srv/jobs) && {word} mosrun /usr/bin/python3 -S ../deeds.py 5 {nodes}"
        );
        assert_eq!(lab.sh("node1", &command).ok(), "", "{word} {nodes}");
    }
}

/// Ends whole pipelines, as Ctrl-C and timeout(1) do. A second stage that outlives its input leaves a file.
const ENDS_PIPELINES: &str = include_str!("../../../programs/io/order/ends_pipelines.py");

#[test]
fn the_end_of_a_pipe_does_not_overtake_the_signal_that_has_caused_it() {
    let lab = still_lab!(3);
    lab.put("jobs/job.py", ENDS_PIPELINES);
    lab.sh("node1", "cd /srv/jobs && /usr/bin/python3 job.py").ok();
}

#[test]
fn a_child_that_has_been_waited_for_holds_nothing_and_writes_no_more() {
    let lab = still_lab!(3);
    lab.put("jobs/heirs.py", include_str!("../../../programs/io/order/heirs.py"));
    assert_eq!(lab.sh("node1", "cd /srv/jobs && mosrun /usr/bin/python3 -S heirs.py 1 node2").ok(), "");
}

/// Kills a guest that writes under a lock, takes that lock, and fails if the file still grows. The guest may have a parent beside it.
/// With the argument `cut`, the kill waits for a file of that name.
const TAKES_OVER: &str = include_str!("../../../programs/io/order/takes_over.py");

#[test]
fn a_killed_guest_keeps_its_locks_until_it_writes_no_more() {
    let lab = still_lab!(3);
    lab.put("jobs/job.py", TAKES_OVER);
    lab.sh("node1", "cd /srv/jobs && /usr/bin/python3 job.py && rm away").ok();

    let job = lab.start("node1", "cd /srv/jobs && /usr/bin/python3 job.py cut");
    lab.await_file("jobs/away");
    lab.verb("partition", &["node2"]).ok();
    lab.put("jobs/cut", "");
    lab.await_log("a killed guest has not ended");
    lab.verb("heal", &[]).ok();
    job.end().ok();
}

#[test]
fn the_open_of_a_fifo_does_not_overtake_a_close_and_keeps_its_flags() {
    const REOPENS: &str = include_str!("../../../programs/io/order/reopens.py");
    let lab = still_lab!(3);
    toured(&lab, REOPENS, &["node2", "node3", "node1"]);
}

/// Six processes make and remove files in one folder, and go on to the next one every 20 ms. So the kernel always has old names to be told of.
const MAKERS: &str = include_str!("../../../programs/io/order/makers.py");

#[test]
fn a_call_that_is_to_be_repeated_does_not_hold_its_folder_up_in_a_freeze() {
    let lab = still_lab!(3);
    let running = start(&lab, MAKERS);
    tour(&lab, &["node2"]);
    await_step(&lab, "working");
    lab.migrate_along("away", ["node3 --stop", "node2 --stop"].repeat(6));
    go_on(&lab, "end");
    running.end().ok();
}

/// The parent moves a folder to and fro between two others, and its child renames it each time.
const RENAMER: &str = include_str!("../../../programs/io/order/renamer.py");

/// `STORM_MOVES=N` makes N moves.
#[test]
fn a_folder_that_has_been_moved_is_found_by_a_call_that_meets_a_freeze() {
    let lab = still_lab!(3);
    let mut running = start(&lab, RENAMER);
    let child = children(&lab, 1)[0];
    let moves = setting("STORM_MOVES", 12);
    for to in ["node2", "node3"].into_iter().cycle().take(moves) {
        let moved = lab.sh("node1", &format!("migrate --stop {child} {to}"));
        assert!(running.runs(), "{:?}", running.end());
        moved.ok();
    }
    go_on(&lab, "end");
    running.end().ok();
}
