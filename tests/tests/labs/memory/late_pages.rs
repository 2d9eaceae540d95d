//! Tests that nothing takes the place of pages that come late (post-copy).

use crate::steps::{expect_at, move_at, start, tour};

/// Writes every other page on each node, so that the memory which the last node has retained gets holes.
const WRITER: &str = r#"
import ctypes, mmap
memory = mmap.mmap(-1, 6 << 20, mmap.MAP_PRIVATE); memory[::4096] = b"." * 1536
print(os.getpid(), ctypes.addressof(ctypes.c_char.from_buffer(memory)), file=open("where", "w"), flush=True)
for step in "01234567":
    memory[::8192] = step.encode() * 768; wait(step + "a"); memory[1::8192] = step.encode() * 768; wait(step + "b")
    if memory[::4096] != (step + ".").encode() * 768: print(memory[::4096].count(0), "pages are zeros")
"#;

/// Does all the time what khugepaged does now and then: makes huge pages, with zeros for holes (`MADV_COLLAPSE`).
const COLLAPSER: &str = r#"python3 - <<'END'
import ctypes, os, select, struct
pid, address = map(int, open("/srv/jobs/where").read().split()); process, made = os.pidfd_open(pid), False
while not select.select([process], [], [], 0.0001)[0]:
    made |= ctypes.CDLL(None).syscall(440, process, struct.pack("2Q", address, 6 << 20), ctypes.c_long(1), 25, 0) > 0
print(made)
END"#;

#[test]
fn huge_pages_do_not_fill_their_places_with_zeros() {
    let lab = still_lab!(3);
    let running = start(&lab, WRITER);
    expect_at(&lab, "0a", "node1");
    let collapser = lab.start("node1", COLLAPSER);
    for step in 0..8 {
        for (half, from, to) in [("a", "node1", "node2"), ("b", "node2", "--post-copy home")] {
            move_at(&lab, &format!("{step}{half}"), from, to);
        }
    }
    assert_eq!(running.end().ok(), "");
    assert_eq!(collapser.end().ok(), "True\n");
}

/// Puts a further page on its stack every 0.2 ms, and checks all of them when it is told to end.
const GROWING: &str = include_str!("../../../programs/memory/late_pages/growing.c");

#[test]
fn a_stack_that_grows_during_the_move_arrives_whole() {
    let lab = still_lab!(3);
    lab.put("growing.c", GROWING);
    let script = "set -e; cd /srv; cc -o growing growing.c; ulimit -s 200000
        for turn in $(seq 10); do
            mosrun ./growing & until grep -q growing /proc/$!/comm; do sleep 0.02; done
            migrate --post-copy $! node2 || kill $!; touch end; wait $!; rm end
        done";
    lab.sh("node1", script).ok();
}

#[test]
fn a_child_gets_none_of_memory_that_a_fork_wipes() {
    const FORKER: &str = include_str!("../../../programs/memory/late_pages/wiped.py");
    let lab = still_lab!(3);
    let running = start(&lab, FORKER);
    tour(&lab, &["node2"]);
    expect_at(&lab, "filled", "node2");
    lab.set("migration_bandwidth=5000000");
    lab.sh("node1", "migrate --post-copy job:away home").ok();
    assert_eq!(running.end().ok(), "[0, 0, 1024]\n[1024, 1024, 1024]\n");
}

#[test]
fn a_guest_forks_before_its_pages_have_come() {
    const FORKER: &str = include_str!("../../../programs/memory/late_pages/forker.py");
    let lab = still_lab!(3);
    let running = start(&lab, FORKER);
    expect_at(&lab, "filled", "node1");
    lab.set("migration_bandwidth=1000000");
    lab.sh("node1", "migrate --post-copy job:away node2").ok();
    assert_eq!(running.end().ok(), "True\nTrue\nTrue\n");
}
