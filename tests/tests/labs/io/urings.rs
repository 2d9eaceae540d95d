//! Tests jobs with the io_urings of event loops.

use crate::steps::{self, await_step, go_on};
use systest::skip;

const RING: &str = include_str!("../../../programs/uring.py");

const LOOPS: &str = include_str!("../../../programs/io/urings/loops.py");

#[test]
fn event_loops_go_along_and_other_requests_go_home() {
    if linux::uring::Layout::here().is_err() {
        return skip("io_uring is turned off");
    }
    let lab = still_lab!(3);
    let running = steps::start(&lab, &format!("{RING}{LOOPS}"));
    steps::tour(&lab, &["node2", "node3", "node1", "node2", "node3"]);
    await_step(&lab, "read");
    lab.await_place("away", "node1");
    lab.sh("node1", "migrate job:away node2").complains("an io_uring that does more than change an epoll");
    ["read", "child"].iter().for_each(|step| go_on(&lab, step));
    assert_eq!(running.end().ok(), "6 b'import'\n");
}

const POLLED: &str = include_str!("../../../programs/io/urings/polled.py");

#[test]
fn rings_with_a_thread_go_along_until_they_are_used() {
    if linux::uring::Layout::here().is_err() {
        return skip("io_uring is turned off");
    }
    let lab = still_lab!(3);
    let running = steps::start(&lab, &format!("{RING}{POLLED}"));
    steps::tour(&lab, &["node2", "node3", "node1", "node2", "node3"]);
    await_step(&lab, "used");
    lab.sh("node1", "migrate job:away node2").complains("an io_uring whose kernel thread has taken requests");
    go_on(&lab, "used");
    assert_eq!(running.end().ok(), "xxxxxx\n");
}
