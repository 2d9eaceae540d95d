//! Tests the targets of epolls in moves.

use crate::steps::{start, tour};

/// One target lives on under another number, and two in a child that also has one of the epolls. The FIFO stays at home.
const CLOSED: &str = r#"
import select
os.mkfifo("fifo")
shared, fifo = select.epoll(), os.open("fifo", os.O_RDWR)
(a, to_a), (b, to_b), (c, to_c) = ([end.detach() for end in socket.socketpair()] for _ in range(3))
shared.register(a, select.EPOLLIN); shared.register(c, select.EPOLLIN)
other_a, other_fifo = os.dup(a), os.dup(fifo); os.close(a)
if os.fork() == 0:
    os.close(to_b)
    while os.read(b, 1): os.read(c, 1); os.write(b, b"x")
    os._exit(0)
own = select.epoll()
for fd in c, fifo: own.register(fd, select.EPOLLIN); os.close(fd)
def ready(epoll, wanted):
    end = time.monotonic() + 20
    while (found := sorted(fd for fd, _ in epoll.poll(0))) != sorted(wanted): assert time.monotonic() < end, (found, wanted)
for step in range(4):
    wait(str(step))
    ready(shared, []); ready(own, [])
    for fd in to_a, to_c, other_fifo: os.write(fd, b"x")
    ready(shared, [a, c]); ready(own, [c, fifo])
    os.write(to_b, b"x")
    for fd in to_b, other_a, other_fifo: os.read(fd, 1)
os.close(to_b); os.wait()
"#;

#[test]
fn targets_that_were_closed_under_their_numbers_go_along() {
    let lab = still_lab!(3);
    let job = start(&lab, CLOSED);
    tour(&lab, &["node2", "node3", "node1", "node2"]);
    job.end().ok();
}

/// A second event would give a connection to a second thread.
const ONE_SHOT: &str = r#"
import select
epoll, ONCE = select.epoll(), select.EPOLLIN | select.EPOLLONESHOT
for step in range(3):
    (early, to_early), (late, to_late), (untold, to_untold) = (socket.socketpair() for _ in range(3))
    for one in early, late, untold: epoll.register(one, ONCE)
    to_early.close(); to_late.send(b"x")
    assert len(epoll.poll(0)) == 2
    late.recv(1); to_untold.send(b"x")
    wait(str(step))
    to_late.close()
    assert (found := epoll.poll(0.1)) == [(untold.fileno(), select.EPOLLIN)], found
    epoll.modify(late, ONCE)
    assert epoll.poll(20) == [(late.fileno(), select.EPOLLIN | select.EPOLLHUP)]
    for one in early, late, untold: epoll.unregister(one)
"#;

#[test]
fn a_one_shot_target_tells_no_second_event_after_a_move() {
    let lab = still_lab!(3);
    let job = start(&lab, ONE_SHOT);
    tour(&lab, &["node2", "node3", "node1"]);
    job.end().ok();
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
    let job = start(&lab, REGULAR);
    tour(&lab, &["node2"]);
    job.end().ok();
}
