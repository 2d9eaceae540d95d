//! Tests jobs with the io_urings of event loops.

use crate::steps::{self, await_step, go_on};
use systest::lab::{Lab, wait_for};
use systest::skip;

const RING: &str = include_str!("../../programs/uring.py");

const LOOPS: &str = r#"
rings = [Ring().with_worker().work(300)]
for step in range(4):
    wait(str(step))
    for ring in rings: ring.end_watch(); ring.work(200)
    rings.append(Ring(WITHOUT_ARRAY).work(step))
    if step == 0 and os.fork() == 0: wait("child"); os._exit(0)
wait("4")
reader = Ring(); reader.prepare(READ, os.open("job.py", os.O_RDONLY), 1, b"......", 6)
print(reader.result(), reader.data.value)
wait("read"); os.wait()
"#;

#[test]
fn event_loops_go_along_and_other_requests_go_home() {
    require_labs!();
    if linux::uring::Layout::here().is_err() {
        return skip("event_loops_go_along_and_other_requests_go_home", "io_uring is turned off");
    }
    let lab = Lab::still(3, &[]);
    let running = steps::start(&lab, &format!("{RING}{LOOPS}"));
    steps::tour(&lab, &["node2", "node3", "node1", "node2", "node3"]);
    await_step(&lab, "read");
    wait_for("the way home", || (lab.job("node1", "away")?["node"] == "node1").then_some(()));
    let refused = lab.sh("node1", "migrate job:away node2").stderr;
    assert!(refused.contains("an io_uring that does more than change an epoll"), "{refused}");
    ["read", "child"].iter().for_each(|step| go_on(&lab, step));
    assert_eq!(running.end().ok(), "6 b'import'\n");
}

const POLLED: &str = r#"
import glob
threads = lambda: sum(open(name).read().startswith("iou-sqp") for name in glob.glob("/proc/self/task/*/comm"))
rings = [Polled()]
for step in range(5):
    wait(str(step)); rings.append(Polled())
assert threads() == 0
log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
for ring in reversed(rings):
    ring.prepare(READ + 1, log, 0, b"x", 1); assert ring.result() == 1
print(open("log").read()); wait("used")
"#;

#[test]
fn rings_with_a_thread_go_along_until_they_are_used() {
    require_labs!();
    if linux::uring::Layout::here().is_err() {
        return skips::skip_this("io_uring is turned off");
    }
    let lab = Lab::still(3, &[]);
    let running = steps::start(&lab, &format!("{RING}{POLLED}"));
    steps::tour(&lab, &["node2", "node3", "node1", "node2", "node3"]);
    await_step(&lab, "used");
    let refused = lab.sh("node1", "migrate job:away node2").stderr;
    assert!(refused.contains("an io_uring whose kernel thread has taken requests"), "{refused}");
    go_on(&lab, "used");
    assert_eq!(running.end().ok(), "xxxxxx\n");
}
