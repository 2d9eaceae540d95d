//! The io_urings of event loops.

use super::open_files::{prepared, survives_as_tree};
use crate::harness::{Case, can_run, skip_this};

const RING: &str = include_str!("../../../../tests/programs/uring.py");

fn has_rings() -> bool {
    linux::uring::Layout::here().inspect_err(|_| skip_this("io_uring is turned off")).is_ok()
}

/// The child takes a request that its parent has prepared, so they have one ring.
const LOOPS: &str = r#"
unused, shared = Ring(WITHOUT_ARRAY), Ring().work(3)
if os.fork() == 0:
    wait_for("end"); shared.end_watch(); os._exit(0)
rings = [Ring(WITHOUT_ARRAY).work(700), Ring().with_worker().work(300)]
pause()
open("end", "w").close(); check("the child", os.wait()[1], 0)
check("one ring", shared.words[shared.head], 4)
for ring in rings: ring.end_watch()
for ring in rings + [unused, shared]: ring.work(600).end_watch()
"#;

#[test]
fn rings_of_event_loops() {
    if has_rings() {
        survives_as_tree(&format!("{RING}{LOOPS}"));
    }
}

/// The request opens a file that only root may read.
const POLLED: &str = r#"
os.chmod(".", 0o777); os.close(os.open("secret", os.O_CREAT, 0o600)); os.setuid(1234); kernel.prctl(4, 1)
ring, other = Polled(), Ring()
pause()
check("the epoll's targets", open(f"/proc/self/fdinfo/{ring.epoll.fileno()}").read().count("tfd"), 1)
ring.prepare(18, -100, 0, b"secret"); check("the error", (1 << 32) - ring.result(), 13)
other.work(3)
"#;

#[test]
fn the_thread_of_a_ring_has_the_rights_of_its_process() {
    if has_rings() {
        survives_as_tree(&format!("{RING}{POLLED}"));
    }
}

#[test]
fn other_rings_are_refused() {
    if !can_run() || !has_rings() {
        return;
    }
    for (program, words) in [
        ("r = Ring(); r.prepare(READ, os.pipe()[0], 0, b'.', 1); r.enter(0)", "with requests under way"),
        ("r = Ring(); r.prepare(READ, -1); r.result()", "that does more than change an epoll"),
        ("r = Ring(); r.epoll.close()", "that does more than change an epoll"),
        ("r = Ring(1 << 12)", "that does more than change an epoll"),
        ("r = Polled(); r.prepare(NOP); r.result()", "whose kernel thread has taken requests"),
        ("r = Ring(); os.close(r.fd)", "that is mapped and has no descriptor"),
    ] {
        let case = Case::new();
        let running = prepared(&case, &format!("{RING}{program}\npause()"));
        let (code, said) = case.try_save(running.pid(), &[]);
        assert!(code != Some(0) && said.contains(&format!("an io_uring {words}")), "{program}: {said}");
    }
}
