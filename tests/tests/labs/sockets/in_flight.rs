//! Tests the way home of jobs that have descriptors in flight in their sockets.

use crate::steps::{expect_at, go_on, start, tour};

/// The receiver needs home before it reads. Most of the files are in no table by then.
const EACH_KIND: &str = include_str!("../../../programs/sockets/in_flight/each_kind.py");

#[test]
fn descriptors_in_flight_come_home() {
    let lab = still_lab!(3);
    let job = start(&lab, EACH_KIND);
    let is_locked = || lab.sh("node1", "flock -n /srv/jobs/locked true").status != 0;
    tour(&lab, &["node2"]);
    expect_at(&lab, "sent", "node2");
    lab.sh("node1", "migrate --dry-run job:away home").ok();
    for (step, node) in [("sent", "node2"), ("home", "node1")] {
        expect_at(&lab, step, node);
        let refused = lab.sh("node1", "migrate job:away node3");
        assert!(refused.status == 4 && is_locked(), "{refused:?}");
        go_on(&lab, step);
    }
    expect_at(&lab, "closed", "node1");
    assert!(!is_locked());
    go_on(&lab, "closed");
    assert_eq!(job.end().ok(), "right");
}
