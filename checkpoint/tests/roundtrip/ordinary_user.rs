//! An ordinary user who saves and restores processes; and PIDs that are taken.

use super::harness::{Case, can_run, installed, migckpt, skip_this, victim};
use crate::common::wait::comes_true;
use crate::files::open_files::prepared;
use std::fs;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

const NOBODY: u32 = 65_534;

/// Whether an ordinary user may make a user namespace with a `/proc` here.
fn has_user_namespaces() -> bool {
    let mut probe = Command::new("unshare");
    let probe = probe.args(["--user", "--map-current-user", "--pid", "--fork", "--mount-proc", "true"]);
    let works = probe.uid(NOBODY).gid(NOBODY).stderr(Stdio::null()).status().is_ok_and(|done| done.success());
    if !works {
        skip_this("ordinary users may not make user namespaces with a /proc here");
    }
    works
}

#[test]
fn an_ordinary_user() {
    if !can_run() || !installed("python3") || !has_user_namespaces() {
        return;
    }
    let case = Case::new();
    // The copy lies where anybody can run it.
    let command = case.path("migckpt");
    fs::copy(migckpt().get_program(), &command).expect("copies");
    // The program leaves a child behind, which outlives it.
    let script = r#"
cd "$1"; out=$1/out
python3 -c '
import os, time
print(os.getpid(), os.getuid(), os.getgroups(), flush=True)
open("ready", "w").close()
deadline = time.time() + 200
while not os.path.exists("go") and time.time() < deadline: time.sleep(.01)
print(os.getpid(), os.getuid(), os.getgroups(), flush=True)
if os.fork() == 0:
    time.sleep(.5); print("the child", flush=True); os._exit(0)
os._exit(9)' </dev/null >"$out" 2>&1 & p=$!
while ! [ -e ready ]; do sleep .01; done
./migckpt dump $p --to img || exit 100
wait $p
./migckpt restore img </dev/null 2>errors & r=$!
touch go; wait $r"#;
    // The victim program starts the shell without the descriptors of this process.
    let clean = case.path("victim");
    fs::copy(victim(), &clean).expect("copies");
    let mut shell = Command::new(clean);
    let shell = shell.args(["exec", "bash", "-c", script, "bash"]).arg(case.dir.path()).stdin(Stdio::null());
    let done = shell.uid(NOBODY).gid(NOBODY).output().expect("runs");
    assert_eq!(done.status.code(), Some(9), "{} {}", String::from_utf8_lossy(&done.stderr), case.output());
    let errors = fs::read_to_string(case.path("errors")).expect("what it said");
    assert!(errors.contains("in a PID namespace of its own; here it is process"), "{errors}");

    let out = || fs::read_to_string(case.path("out")).expect("its output");
    assert!(comes_true(|| out().ends_with("the child\n")), "{}", out());
    let lines: Vec<String> = out().lines().map(str::to_string).collect();
    assert_eq!(lines[0], lines[1]);
}

#[test]
fn a_number_that_is_taken() {
    let Some(case) = Case::needing("python3") else { return };
    let program = "pid = os.getpid()\npause()\ncheck('its PID', os.getpid(), pid)\ncheck('in /proc', os.readlink('/proc/self'), str(pid))";
    let running = prepared(&case, program);
    case.save(running.pid(), &["--leave-running"]);
    let text = case.restore_ends_with(4, &[]);
    assert!(text.contains("--own-pids"), "{text}");
    case.go();
    case.restore_ends_with(0, &["--own-pids"]);
    drop(running);
    assert!(case.output().starts_with("as it was\n"), "{}", case.output());
}
