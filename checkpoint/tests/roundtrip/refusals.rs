//! Processes that cannot be saved or restored: the reason is named, no process is left, and the image stays as it was.
//! And how restored processes end.

use super::harness::{Case, can_run, migckpt};
use crate::common::wait::{await_state, exists, tracer};
use linux::wait::kill;
use std::fs;
use std::process::Stdio;

/// Python code that waits for the file `go`.
const UNTIL_GO: &str = "import os, time\nwhile not os.path.exists('go'): time.sleep(0.01)\n";

fn saved(case: &Case, program: &str, arguments: &[&str]) -> i32 {
    let mut running = case.start_asleep(program, arguments);
    case.dump(&mut running);
    running.pid()
}

#[test]
fn a_number_in_use() {
    let Some(case) = Case::begin() else { return };
    let pid = saved(&case, "sleep", &["300"]);
    let first = case.restore();
    case.await_restored(pid);
    let text = case.restore_ends_with(4, &[]);
    assert!(text.contains(&format!("{pid} is in use by sleep")), "{text}");
    drop(first);
}

#[test]
fn its_end_is_its_own() {
    if !can_run() {
        return;
    }
    for (end, status) in [("os._exit(77)", 77), ("os.kill(os.getpid(), 15)", 128 + 15)] {
        let case = Case::new();
        saved(&case, "python3", &["-c", &format!("{UNTIL_GO}{end}")]);
        case.go();
        assert_eq!(case.try_restore(&[]).0, Some(status));
    }
}

#[test]
fn signals_are_passed_on() {
    let Some(case) = Case::begin() else { return };
    let pid = saved(&case, "sleep", &["300"]);
    let mut restored = case.restore();
    case.await_restored(pid);
    kill(restored.pid(), libc::SIGTERM).expect("signals");
    assert_eq!(restored.end().code(), Some(128 + 15));
    assert!(!exists(pid));
}

#[test]
fn detached_it_goes_on_alone() {
    let Some(case) = Case::begin() else { return };
    let pid = saved(&case, "sleep", &["300"]);
    case.restore_ends_with(0, &["--detach"]);
    assert_eq!(tracer(pid), Some(0));
    kill(pid, libc::SIGKILL).expect("kills");
}

#[test]
fn a_stopped_process_stays_stopped() {
    let Some(case) = Case::begin() else { return };
    let mut running = case.start_asleep("python3", &["-c", UNTIL_GO]);
    let pid = running.pid();
    kill(pid, libc::SIGSTOP).expect("stops");
    await_state(pid, 'T');
    case.dump(&mut running);
    case.go();
    let mut restored = case.restore();
    case.await_restored(pid);
    // A process that ran would find `go`, and end.
    await_state(pid, 'T');
    kill(pid, libc::SIGCONT).expect("continues");
    assert!(restored.end().success());
}

#[test]
fn a_damaged_image() {
    let Some(case) = Case::begin() else { return };
    let pid = saved(&case, "sleep", &["300"]);
    let file = case.path("img/process.img");
    let whole = fs::read(&file).expect("reads the image");
    let step = whole.len() / 12 + 1;
    for at in (0..whole.len()).step_by(step) {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x10;
        fs::write(&file, &bytes).expect("writes");
        let (code, text) = case.try_restore(&[]);
        assert_eq!(code, Some(1), "byte {at}: {text}");
        fs::write(&file, &whole[..at]).expect("writes");
        let (code, text) = case.try_restore(&[]);
        assert_eq!(code, Some(1), "cut at {at}: {text}");
        assert!(!exists(pid), "a process was left");
    }
    // The undamaged image still works.
    fs::write(&file, &whole).expect("writes");
    assert_eq!(case.try_restore(&["--detach"]).0, Some(0));
    kill(pid, libc::SIGKILL).expect("kills");
}

#[test]
fn a_replaced_file() {
    let Some(case) = Case::begin() else { return };
    let program = case.path("program");
    let mut running = case.start_until_go(&program);
    let pid = running.pid();
    case.dump(&mut running);
    case.go();
    let other = case.path("other");
    fs::copy("/bin/cat", &other).expect("copies");
    fs::rename(&other, &program).expect("replaces");
    // Without this, the saved program would be found beside the image, under another name.
    fs::remove_dir_all(case.path("img/programs")).expect("removes");
    let text = case.restore_ends_with(4, &[]);
    assert!(text.contains("/program has "), "{text}");
    assert!(!exists(pid));
    // The original program is installed again.
    fs::copy("/bin/sh", &other).and_then(|_| fs::rename(&other, &program)).expect("replaces");
    assert_eq!(case.try_restore(&[]).0, Some(0));
}

#[test]
fn a_filter_that_asks_a_supervisor() {
    let Some(case) = Case::begin() else { return };
    let code = "import ctypes, struct, time\nlibc = ctypes.CDLL(None)\n\
        code = struct.pack('<HBBIHBBIHBBIHBBI', 32, 0, 0, 0, 21, 0, 1, 140, 6, 0, 0, 0x7fc00000, 6, 0, 0, 0x7fff0000)\n\
        place = ctypes.create_string_buffer(code)\n\
        program = struct.pack('<QQ', 4, ctypes.addressof(place))\n\
        libc.prctl(38, 1, 0, 0, 0)\n\
        assert libc.prctl(22, 2, program, 0, 0) == 0\n\
        open('ready', 'w'); time.sleep(60)";
    let running = case.start_ready("python3", &["-c", code]);
    case.refuses(running.pid(), &[], "its seccomp filter asks a supervisor");
    assert!(exists(running.pid()));
}

#[test]
fn through_a_pipe() {
    let Some(case) = Case::begin() else { return };
    let code = format!("print('before', flush=True)\n{UNTIL_GO}print('after')");
    let mut running = case.start_asleep("python3", &["-c", &code]);
    let mut dump = migckpt();
    dump.arg("dump").arg(running.pid().to_string()).args(["--to", "-"]).stdout(Stdio::piped());
    let mut dump = dump.stderr(Stdio::null()).spawn().expect("runs");
    let mut command = migckpt();
    command.args(["restore", "-"]).stdin(dump.stdout.take().expect("a pipe")).stderr(Stdio::piped());
    let mut restore = command.spawn().expect("runs");
    // Dropping this closes its copy of the pipe, which would otherwise have one more reader.
    drop(command);
    running.end();
    case.go();
    assert!(dump.wait().expect("waits").success());
    assert!(restore.wait().expect("waits").success());
    assert_eq!(case.output(), "before\nafter\n");
}

/// Starts a Python program with something that cannot be saved. The dump must name that, and the program must run on.
fn refused(code: &str, words: &str) {
    let Some(case) = Case::begin() else { return };
    let begin = "import ctypes, os, time\nlibc = ctypes.CDLL(None, use_errno=True)\n";
    let end = "\nopen('ready', 'w'); time.sleep(60)";
    let running = case.start_ready("python3", &["-c", &format!("{begin}{code}{end}")]);
    let (code, text) = case.try_save(running.pid(), &[]);
    assert!(code != Some(0) && text.contains(words), "{code:?}: {text}");
    assert_eq!(tracer(running.pid()), Some(0));
    // If the process had to be stopped to be asked, it goes back to sleep when it gets a CPU.
    await_state(running.pid(), 'S');
}

#[test]
fn a_local_descriptor_table() {
    let code = "entry = (ctypes.c_uint * 4)(0, 0, 0xfffff, 0x51)\n\
        assert libc.syscall(154, 1, ctypes.byref(entry), 16) == 0";
    refused(code, "it has a local descriptor table (modify_ldt)");
}

#[test]
fn keys_of_its_own() {
    let code = "assert libc.syscall(248, b'user', b'a key', b'its value', 9, ctypes.c_long(-2)) > 0";
    refused(code, "it has keys of its own");
}

#[test]
fn calls_that_it_handles_itself() {
    // The selector allows all calls at first.
    let code = "selector = ctypes.create_string_buffer(8)\n\
        assert libc.prctl(59, 1, ctypes.c_long(0), ctypes.c_long(0), ctypes.byref(selector)) == 0";
    refused(code, "it handles its own system calls");
}
