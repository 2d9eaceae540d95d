//! Tests the targets of epolls in moves.

use crate::steps::toured;

/// One target lives on under another number, and two in a child that also has one of the epolls. The FIFO stays at home.
const CLOSED: &str = include_str!("../../../programs/io/epolls/closed.py");

#[test]
fn targets_that_were_closed_under_their_numbers_go_along() {
    let lab = still_lab!(3);
    toured(&lab, CLOSED, &["node2", "node3", "node1", "node2"]);
}

/// A second event would give a connection to a second thread.
const ONE_SHOT: &str = include_str!("../../../programs/io/epolls/one_shot.py");

#[test]
fn a_one_shot_target_tells_no_second_event_after_a_move() {
    let lab = still_lab!(3);
    toured(&lab, ONE_SHOT, &["node2", "node3", "node1"]);
}

const REGULAR: &str = r#"
import select
wait("0")
epoll, outer, file = select.epoll(), select.epoll(), open("job.py")
for _ in range(2):
    try: epoll.register(file, select.EPOLLIN); sys.exit("it would never be ready at home")
    except PermissionError: assert epoll.poll(0) == []
epoll.register(file, select.EPOLLIN | select.EPOLLET); outer.register(epoll, select.EPOLLIN)
assert select.select([file], [], [])[0] == [file]
"#;

#[test]
fn a_regular_file_is_refused_as_at_home() {
    let lab = still_lab!(3);
    toured(&lab, REGULAR, &["node2"]);
}
