//! Edge cases of trees: very deep ones, restorers that are killed, calls of vfork(2), and children that end while they
//! are saved.

use super::saved_descendants;
use crate::common::wait::{await_call, comes_true, exists, tracer};
use crate::harness::{Case, migckpt};
use crate::programs::same_output;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

/// A chain of 200 generations. Each process waits for its child and adds one to the child's status.
const CHAIN: &str = r#"
import os, sys, time
DEPTH = 200
def generation(n):
    if n == DEPTH:
        open("ready", "w").close()
        while not os.path.exists("go"):
            time.sleep(0.02)
        return 0
    pid = os.fork()
    if pid == 0:
        code = 250
        try:
            code = generation(n + 1)
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) + 1
sys.setrecursionlimit(10000)
print(generation(0), flush=True)
"#;

#[test]
fn two_hundred_generations() {
    let Some(case) = Case::begin() else { return };
    let mut running = case.start_ready("python3", &["-c", CHAIN]);
    let (root, image) = (running.pid(), case.path("img"));
    for _ in 0..2 {
        case.save(root, &["--tree"]);
        running.end();
        running = case.restore();
        case.await_restored(root);
        fs::remove_dir_all(&image).expect("removed");
    }
    assert_eq!(case.finish(running), "200\n");
}

/// A root with children and a zombie, whose memory takes a moment to restore.
const SMALL: &str = "import os, time\nos.setpgid(0, 0)\nfor n in range(6):\n  if not os.fork():\n    x = bytearray(os.urandom(1 << 21))\n\
    \x20   open(f'at{n}', 'w').close()\n    time.sleep(600)\nif not os.fork(): os._exit(3)\n\
    x = bytearray(os.urandom(1 << 23))\n\
    while not all(os.path.exists(f'at{n}') for n in range(6)): time.sleep(0.01)\nopen('ready', 'w').close()\ntime.sleep(600)";

/// A restorer that is killed at any moment leaves none of the processes that it was making.
#[test]
fn a_killed_restorer_leaves_nothing() {
    let Some(case) = Case::begin() else { return };
    let mut running = case.start_ready("python3", &["-c", SMALL]);
    let (pid, image) = (running.pid(), case.path("img"));
    case.save(pid, &["--tree"]);
    running.end();
    let mut pids = saved_descendants(&case);
    pids.push(pid);
    let there = || pids.iter().copied().filter(|&pid| exists(pid));
    let is_traced = |pid: i32| tracer(pid).is_some_and(|tracer| tracer != 0);
    // The moments follow the restorer's progress, which depends on the machine: each new process, then ever later.
    let moments = (0..pids.len()).map(|count| (count, 0)).chain((0..).map(|step| (pids.len(), step * step)));
    let mut killed_at_work = 0;
    for (count, ms) in moments {
        let mut restore = migckpt();
        restore.arg("restore").arg(&image).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut restore = restore.spawn().expect("runs");
        while there().count() < count {
            assert_eq!(restore.try_wait().expect("is a child"), None, "the restore has failed");
            std::thread::sleep(Duration::from_micros(200));
        }
        std::thread::sleep(Duration::from_millis(ms));
        let restorer = Pid::from_raw(restore.id() as i32);
        kill(restorer, Signal::SIGSTOP).expect("is stopped");
        waitpid(restorer, Some(WaitPidFlag::WUNTRACED)).expect("stands");
        let runs = |pid: i32| {
            !is_traced(pid)
                && fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| !exe.ends_with("migckpt"))
        };
        let is_let_go = there().any(runs);
        killed_at_work += usize::from(!is_let_go && there().count() > 1);
        restore.kill().expect("is killed");
        restore.wait().expect("ends");
        if is_let_go {
            there().for_each(|pid| _ = kill(Pid::from_raw(pid), Signal::SIGKILL));
        }
        let are_gone = comes_true(|| there().next().is_none());
        assert!(are_gone, "killed {ms} ms after {count} processes, it leaves {:?}", there().next());
        if is_let_go && count == pids.len() {
            break;
        }
    }
    assert!(killed_at_work > 0, "no restorer was killed while it was at it");
}

const VFORK: &str = r#"
import ctypes, os, sys, time
# vfork(2) with the return address kept in a register: its child has the same stack.
code = bytes([0xb8, 58, 0, 0, 0, 0x5a, 0x0f, 0x05, 0x52, 0x85, 0xc0, 0x74, 0x01, 0xc3,   # pop rdx; vfork; push rdx; parent: ret
    0x31, 0xc0, 0x50, 0x57, 0x48, 0x89, 0xe7, 0x31, 0xf6, 0xb8, 35, 0, 0, 0, 0x0f, 0x05,  # nanosleep(seconds)
    0x31, 0xff, 0xb8, 60, 0, 0, 0, 0x0f, 0x05])                                             # exit(0)
import mmap
area = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, 7)
area.write(code)
call = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_long)(ctypes.addressof(ctypes.c_char.from_buffer(area)))
open("ready", "w").close()
child = call(int(sys.argv[1]))
print("waited", os.waitpid(child, 0)[1], flush=True)
while not os.path.exists("go"):
    time.sleep(0.01)
"#;

#[test]
fn a_vfork_is_waited_for() {
    let Some(case) = Case::begin() else { return };
    let running = case.start_ready("python3", &["-c", VFORK, "300"]);
    await_call(running.pid(), libc::SYS_vfork);
    let pid = running.pid().to_string();
    case.refuses(&pid, &["--tree"], "is in vfork(2), until its child runs another program or ends");
    drop(running);
    // This child comes out of vfork(2) in time.
    let case = Case::new();
    let mut running = case.start_ready("python3", &["-c", VFORK, "1"]);
    let root = running.pid();
    case.save(root, &["--tree"]);
    running.end();
    assert_eq!(case.finish(case.restore()), "waited 0\n");
}

/// Processes with threads that come and go as fast as they can, and are saved again and again. Each of them may end at
/// any moment.
const SHORT_LIVES: &str = "import os, sys, threading, time\ntotal = 0\nfor n in range(int(sys.argv[1])):\n\
    \x20 pids = []\n  for k in range(4):\n    pid = os.fork()\n    if not pid:\n\
    \x20     for t in range(3): threading.Thread(target=time.sleep, args=(0.002,), daemon=True).start()\n\
    \x20     time.sleep(0.001 * k); os._exit(n * 7 % 100)\n    pids.append(pid)\n\
    \x20 total += sum(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids)\nprint(total)";

#[test]
fn children_that_end_while_they_are_saved() {
    same_output("python3", &["-c", SHORT_LIVES, "200"], 10, 3);
}
