//! The clocks that count from boot go on where they were, even if a process is restored later or on a machine with
//! other clocks.

use super::harness::{Case, Running, can_run, installed, migckpt};
use crate::common::wait::comes_true;
use crate::files::open_files::survives;
use checkpoint::image::stream::StreamReader;
use linux::time_namespace::{self, Offsets};
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const SECOND: i64 = 1_000_000_000;

/// CLOCK_MONOTONIC and CLOCK_BOOTTIME as the image has them, ns.
fn recorded(case: &Case) -> (u64, u64) {
    let image = File::open(case.path("img").join("process.img")).expect("an image");
    let mut stream = StreamReader::new(image).expect("an image");
    stream.states().expect("states")[0].misc.clocks_ns
}

/// All readings of the victim: monotonic, boottime, raw and coarse clock, in ns, and uptime, in s.
fn readings(case: &Case) -> Vec<([u64; 4], f64)> {
    let text = fs::read_to_string(case.path("times")).unwrap_or_default();
    let of_line = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = |n: usize| words[2 * n + 1].parse().expect("a number");
        ([0, 1, 2, 3].map(number), words[9].parse().expect("seconds"))
    };
    text.lines().map(of_line).collect()
}

/// Runs `migckpt restore` on a machine whose clocks are ahead of ours by `offsets`.
fn restore_elsewhere(case: &Case, offsets: Offsets) -> Running {
    let mut command = migckpt();
    command.arg("restore").arg(case.path("img")).stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(File::create(case.path("errors")).expect("a file"));
    Running(with_clocks(&mut command, offsets).spawn().expect("runs"))
}

/// Has a command run with clocks that are ahead of ours by `offsets`.
fn with_clocks(command: &mut Command, offsets: Offsets) -> &mut Command {
    // SAFETY: it only makes system calls, and allocates; the child of a fork of a program with threads
    // may do that with this C library.
    unsafe { command.pre_exec(move || time_namespace::enter(offsets)) }
}

/// Waits for more readings than the first `known` ones, and gives all.
fn await_more(case: &Case, known: usize) -> Vec<([u64; 4], f64)> {
    assert!(comes_true(|| readings(case).len() > known + 1), "it does not go on: {}", case.output());
    readings(case)
}

/// Saves a process and restores it after a while, once for each machine, whose clocks may differ.
fn go_on(machines: &[Offsets]) {
    let Some(case) = Case::begin() else { return };
    let mut running = case.start_victim("clocks");
    let pid = running.pid();
    for (round, &offsets) in machines.iter().enumerate() {
        if round == 0 {
            case.dump(&mut running);
        } else {
            case.save(pid, &[]);
            running.end();
        }
        let (before, saved) = (readings(&case), recorded(&case));
        let (last, uptime) = *before.last().expect("it has read its clocks");
        assert!(last[0] <= saved.0 && last[1] <= saved.1, "{last:?} before {saved:?}");
        // A jump of the clocks by this pause would be seen.
        std::thread::sleep(Duration::from_millis(700));
        let begun = Instant::now();
        running = match offsets == Offsets::default() {
            true => case.restore(),
            false => restore_elsewhere(&case, offsets),
        };
        let after = await_more(&case, before.len());
        let took = begun.elapsed();
        // The reading before this one may have been taken before the dump, and written after the restore.
        let (first, uptime_then) = after[before.len() + 1];
        for (n, was) in [(0, saved.0), (1, saved.1)] {
            let jump = first[n].checked_sub(was).expect("it does not go back");
            // The clock may advance by the time of the restore itself, but not by the time before it.
            assert!(u128::from(jump) <= took.as_nanos(), "clock {n} has jumped by {jump} ns in {took:?}");
        }
        // The clocks that the image does not record go on with the recorded ones.
        assert!(first[2] >= last[2] && first[3] >= last[3], "{last:?}, then {first:?}");
        assert!(uptime_then >= uptime && uptime_then <= first[1] as f64 / 1e9 + 1.0);
        case.await_restored(pid);
    }
    case.passes(running, "clocks");
}

#[test]
fn clocks_go_on() {
    go_on(&[Offsets::default(); 3]);
}

#[test]
fn clocks_go_on_after_a_reboot() {
    let ahead = Offsets { monotonic_ns: 5000 * SECOND + 7, boottime_ns: 9000 * SECOND };
    // A machine that is behind has just been started.
    let uptime = time_namespace::clocks_ns().0 as i64;
    let behind = Offsets { monotonic_ns: SECOND - uptime, boottime_ns: 2 * SECOND - uptime };
    go_on(&[behind, ahead, Offsets::default()]);
}

/// A restore without the right to make a time namespace: a jump of the clocks is reported, and a restore is refused if
/// they would go back.
#[test]
fn clocks_that_cannot_go_on() {
    if !can_run() || !installed("setpriv") {
        return;
    }
    // No clock can be set back to before the machine's start.
    std::thread::sleep(
        Duration::from_secs(101).saturating_sub(Duration::from_nanos(time_namespace::clocks_ns().0)),
    );
    let case = Case::new();
    let script = ": >ready; until [ -e go ]; do :; done";
    let mut running = case.start_ready("setpriv", &["--bounding-set", "-sys_admin", "sh", "-c", script]);
    case.dump(&mut running);
    case.go();
    let without_rights = |ahead: i64| {
        let mut command = Command::new("setpriv");
        command.args(["--bounding-set", "-sys_admin"]).arg(env!("CARGO_BIN_EXE_migckpt"));
        command.arg("restore").arg(case.path("img")).stdin(Stdio::null());
        let offsets = Offsets { monotonic_ns: ahead, boottime_ns: ahead };
        let output = with_clocks(&mut command, offsets).output().expect("runs");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, text) = without_rights(-100 * SECOND);
    assert_eq!(code, Some(3), "{text}");
    assert!(text.contains("would go back by 100 s") && text.contains("CAP_SYS_ADMIN"), "{text}");
    assert!(!crate::common::wait::exists(running.pid()));
    let (code, text) = without_rights(1000 * SECOND);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("have jumped by 100") && text.contains("CAP_SYS_ADMIN"), "{text}");
}

/// A program that works until it may end. It fails if a clock of CPU time has gone back, or if a child begins with the
/// time of its parent.
const CPU_TIME: &str = r#"
import os, threading, time
def work():
    clocks = [time.CLOCK_PROCESS_CPUTIME_ID, time.CLOCK_THREAD_CPUTIME_ID, time.pthread_getcpuclockid(threading.get_ident())]
    last = [0] * 3
    while not os.path.exists("go"):
        now = [time.clock_gettime_ns(clock) for clock in clocks]
        if any(new < old for new, old in zip(now, last)): print("back", last, now, flush=True)
        if now[0] > 10**9 and threading.current_thread() is not threading.main_thread(): open("ready", "w").close()
        last = now
threading.Thread(target=work).start(); work()
if os.fork() == 0: os._exit(time.process_time() > 0.5)
print("PASS" if os.wait()[1] == 0 else "a child has worked", flush=True)
"#;

#[test]
fn clocks_of_cpu_time_go_on() {
    let Some(case) = Case::needing("python3") else { return };
    let mut running = case.start_ready("python3", &["-c", CPU_TIME]);
    let pid = running.pid();
    case.dump(&mut running);
    let running = case.restore();
    case.await_restored(pid);
    // The process reads its clocks for a while in its restored state. Any other time would do.
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(case.finish(running).trim(), "PASS");
}

/// A program with a timer whose id is large: ids of POSIX timers grow for as long as a process lives.
const OLD_TIMER: &str = r#"
event, made, left = struct.pack("qii", 0, 0, 1) + bytes(48), ctypes.c_int(), ctypes.create_string_buffer(32)
CREATE, GETTIME, DELETE = 222, 224, 226
for n in range(5000):
    check("a timer", libc.syscall(CREATE, 1, event, ctypes.byref(made)), 0)
    if n < 4999: libc.syscall(DELETE, made)
timer = made.value
pause()
check("its id", libc.syscall(GETTIME, timer, left), 0)
check("the next one", libc.syscall(CREATE, 1, event, ctypes.byref(made)) == 0 and made.value > timer, True)
"#;

#[test]
fn a_timer_of_an_old_process() {
    survives(OLD_TIMER);
}
