//! Stops of children: which of them the parent has been told of.

use super::looks_after_two_restores;
use crate::files::open_files::prepared;
use crate::harness::{Case, can_run};
use checkpoint::dump::tree::FrozenTree;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::fs;
use std::process::{Command, Stdio};

/// Children that were stopped and let go on, each waited for as far as its name says. The root checks twice which
/// reports are still to come, and takes them at the end.
const STOPS: &str = r#"
WALL = 0x40000000
chld = []
signal.signal(signal.SIGCHLD, lambda *a: chld.append(1))
def untold(pid):
    info = ctypes.create_string_buffer(128)
    flags = os.WSTOPPED | os.WCONTINUED | os.WNOHANG | os.WNOWAIT | WALL
    if libc.waitid(1, pid, info, flags) < 0:
        return "none such"
    signo, _, code, _, _, _, status = struct.unpack("7i", info.raw[:28])
    return (code, status) if signo else None
def state(pid):
    return open(f"/proc/{pid}/stat").read().rsplit(")", 1)[1].split()[0]
def until(pid, stopped):
    while (state(pid) == "T") != stopped:
        time.sleep(0.005)
def child():
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        time.sleep(600)
        os._exit(1)
    return pid
def stop(pid, by=signal.SIGSTOP):
    os.kill(pid, by)
    until(pid, True)
def take(pid, flag):
    assert os.waitid(os.P_PID, pid, flag | os.WNOHANG) is not None
def go_on(pid):
    os.kill(pid, signal.SIGCONT)
    until(pid, False)
names = ["never", "stopped", "told of", "gone on", "told, gone on", "told of both", "by TTIN", "by TTIN, told"]
pids = {name: child() for name in names}
for name, pid in pids.items():
    if name == "never":
        continue
    if "TTIN" in name:
        os.setpgid(pid, pid)
    stop(pid, signal.SIGTTIN if "TTIN" in name else signal.SIGSTOP)
    if "told" in name:
        take(pid, os.WSTOPPED)
    if name.endswith("gone on") or name.endswith("both"):
        go_on(pid)
    if name.endswith("both"):
        take(pid, os.WCONTINUED)
wanted = {"never": None, "stopped": (5, 19), "told of": None, "gone on": (6, 18), "told, gone on": (6, 18), "told of both": None,
          "by TTIN": (5, 21), "by TTIN, told": None}
stopped = {"stopped", "told of", "by TTIN", "by TTIN, told"}
for name in names:
    check(f"{name} before", untold(pids[name]), wanted[name])
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
# A child stands before its parent is told (do_signal_stop, kernel/signal.c).
while signal.sigtimedwait([signal.SIGCHLD], 0.5):
    pass
chld.clear()
open("ready", "w").close()
for turn in [1, 2]:
    wait_for(f"look{turn}")
    for name, pid in pids.items():
        check(f"{name}, time {turn}", untold(pid), wanted[name])
        check(f"{name} stands, time {turn}", state(pid) == "T", name in stopped)
    check(f"pending, time {turn}", signal.sigpending(), set())
    open(f"looked{turn}", "w").close()
signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
check("signals of stops", chld, [])
for name, pid in pids.items():
    if name in stopped:
        go_on(pid)
        check(f"{name} goes on", untold(pid), (6, 18))
    os.kill(pid, signal.SIGKILL)
    check(f"the end of {name}", os.waitpid(pid, 0)[1], 9)
"#;

#[test]
fn stops_that_are_told_and_untold() {
    looks_after_two_restores(STOPS);
}

#[test]
fn a_tree_that_is_left_running_has_its_stops_untold() {
    let Some(case) = Case::begin() else { return };
    let mut running = prepared(&case, STOPS);
    let root = running.pid().to_string();
    case.save(&root, &["--tree", "--leave-running"]);
    for turn in [1, 2] {
        fs::write(case.path(&format!("look{turn}")), "").expect("written");
    }
    assert!(running.end().success(), "{}", case.output());
    assert_eq!(case.output(), "as it was\n");
}

/// No mask holds SIGSTOP back, so the calls that read the state take it away.
#[test]
fn a_stop_that_comes_with_the_freeze_is_in_the_image_and_reaches_a_process_that_runs_on() {
    if !can_run() {
        return;
    }
    let mut child = Command::new("sleep").arg("60").stdin(Stdio::null()).spawn().expect("starts");
    let pid = Pid::from_raw(child.id() as i32);
    let mut tree = FrozenTree::freeze(pid.as_raw()).expect("stands");
    kill(pid, Signal::SIGSTOP).expect("sent");
    let pending = tree.read_states().expect("is read").remove(0).signals.pending;
    tree.thaw().expect("runs");
    let status = waitpid(pid, Some(WaitPidFlag::WUNTRACED));
    child.kill().and_then(|()| child.wait()).expect("ends");
    assert_eq!(pending.iter().map(|info| i32::from(info[0])).collect::<Vec<_>>(), [libc::SIGSTOP]);
    assert_eq!(status, Ok(WaitStatus::Stopped(pid, Signal::SIGSTOP)));
}
