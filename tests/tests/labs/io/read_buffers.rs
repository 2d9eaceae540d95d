//! A read of home's pipe takes hold of its buffer's pages when it begins, and may fill them much later.

use crate::steps::{expect_at, go_on, move_at, start};

/// A kernel before Linux 6.9 leaves the reader's pages to the child.
#[test]
fn a_fork_takes_no_bytes_from_a_waiting_read() {
    let lab = still_lab!(3);
    let program = include_str!("../../../programs/io/read_buffers/forks.py");
    let running = start(&lab, program);
    move_at(&lab, "home", "node1", "node2");
    for step in ["0", "1"] {
        expect_at(&lab, step, "node2");
        lab.put("jobs/fifo", "abcdef");
        go_on(&lab, step);
    }
    assert_eq!(running.end().ok(), "6 abcdef- ----\n6 def---- abc-\n");
}
