//! Tests that a guest's further threads are served like its first one. Java and Go make most of their calls in them.

use crate::steps::{await_step, expect_at, go_on, start, tour};
use systest::lab::Lab;

fn is_locked(lab: &Lab) -> bool {
    let take = r#"python3 -c 'import fcntl; fcntl.lockf(open("/srv/jobs/lock", "a"), fcntl.LOCK_EX | fcntl.LOCK_NB)'"#;
    lab.sh("node1", take).stderr.contains("BlockingIOError")
}

const IN_A_THREAD: &str = include_str!("../../../programs/processes/threads/in_a_thread.py");

#[test]
fn a_further_thread_locks_and_signals_from_away() {
    let lab = still_lab!(3);
    let running = start(&lab, IN_A_THREAD);
    tour(&lab, &["node2"]);
    expect_at(&lab, "made", "node2");
    assert!(is_locked(&lab), "a lock outlasts the thread that took it");
    go_on(&lab, "made");
    assert_eq!(running.end().ok(), "refused\n");
}

/// Both the process from home and a child that is born away end their first threads.
const WITHOUT_THE_FIRST: &str = include_str!("../../../programs/processes/threads/without_the_first.py");

#[test]
fn a_guest_whose_first_thread_has_ended_comes_home() {
    require_linux!(6, 9, "pidfds of threads");
    let lab = still_lab!(3);
    let running = start(&lab, WITHOUT_THE_FIRST);
    tour(&lab, &["node2"]);
    expect_at(&lab, "alone", "node2");
    let refused = lab.sh("node1", "migrate job:away node3");
    assert!(refused.stderr.contains("first thread has ended") && is_locked(&lab), "{refused:?}");
    go_on(&lab, "alone");
    await_step(&lab, "home");
    assert!(is_locked(&lab));
    ["child", "home"].into_iter().for_each(|step| go_on(&lab, step));
    let ended = running.end();
    assert_eq!((ended.status, &*ended.stdout), (3, "7 /srv/jobs/below True\n"), "{ended:?}");
}
