//! Freezing and injecting calls on the live kernel: nothing may be left in a process that goes on.

use checkpoint::tracee::{Recovered, Tracee, recover, restart};
use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

struct Victim(Child);

impl Victim {
    fn start(program: &str, args: &[&str]) -> Victim {
        let child = Command::new(program).args(args).stdout(Stdio::piped()).spawn().expect("starts");
        std::thread::sleep(Duration::from_millis(300));
        Victim(child)
    }

    fn pid(&self) -> i32 {
        self.0.id() as i32
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn maps(pid: i32) -> String {
    fs::read_to_string(format!("/proc/{pid}/maps")).expect("maps")
}

fn status_line(pid: i32, key: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
    status.lines().find(|line| line.starts_with(key)).expect("the line").to_string()
}

#[test]
fn leaves_no_trace() {
    let victim = Victim::start("sleep", &["60"]);
    let pid = victim.pid();
    let before = (maps(pid), status_line(pid, "SigBlk"));
    for _ in 0..200 {
        let mut tracee = Tracee::freeze(pid).expect("freezes");
        tracee.install_stub(&[]).expect("stub");
        let got = tracee.syscall(0, libc::SYS_getpid, [0; 6]).expect("injects");
        assert_eq!(got, i64::from(pid));
        tracee.thaw().expect("thaws");
    }
    assert_eq!(before, (maps(pid), status_line(pid, "SigBlk")));
    assert!(status_line(pid, "TracerPid").ends_with("\t0"));
}

#[test]
fn one_that_executes_programs_all_the_time_is_read() {
    // Each shell executes the next one, which does the same.
    let next = "exec sh -c \"$0\" \"$0\"";
    let victim = Victim::start("sh", &["-c", next, next]);
    let pid = victim.pid();
    for _ in 0..300 {
        let tracee = Tracee::freeze(pid).expect("freezes");
        let first = maps(pid);
        let start = first.split('-').next().and_then(|text| u64::from_str_radix(text, 16).ok());
        let mut magic = [0; 4];
        tracee
            .read_mem(start.expect("an address"), &mut magic)
            .expect("is the memory of the program that it is");
        assert_eq!(&magic, b"\x7fELF");
        tracee.thaw().expect("thaws");
    }
}

#[test]
fn an_interrupted_sleep_ends_in_time() {
    let start = std::time::Instant::now();
    let mut victim = Victim::start("sleep", &["2"]);
    for _ in 0..20 {
        let mut tracee = Tracee::freeze(victim.pid()).expect("freezes");
        tracee.install_stub(&[]).expect("stub");
        tracee.thaw().expect("thaws");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(victim.0.wait().expect("waits").success());
    let took = start.elapsed().as_secs_f64();
    assert!((2.0..4.0).contains(&took), "{took} s");
}

#[test]
fn who_has_just_been_let_go_is_waiting_still() {
    let victim = Victim::start("sleep", &["60"]);
    let mut again = 0;
    for _ in 0..200 {
        let tracee = Tracee::freeze(victim.pid()).expect("freezes");
        let regs = tracee.original(0).regs;
        // The time left is in this task's restart block alone: another task could not continue the call by
        // restart_syscall(2).
        assert!(restart::is_in_restart_block(&regs), "in call {} {:#x}", regs.orig_rax(), regs.rax());
        again += u32::from(regs.orig_rax() == libc::SYS_restart_syscall as u64);
        tracee.thaw().expect("thaws");
    }
    assert!(again > 0, "it has never taken up its call");
}

#[test]
fn threads_are_frozen_and_go_on() {
    let code = "import threading,time\ndef f():\n  while True: time.sleep(0.01)\n\
                [threading.Thread(target=f,daemon=True).start() for _ in range(8)]\ntime.sleep(60)";
    let victim = Victim::start("python3", &["-c", code]);
    let tasks = format!("/proc/{}/task", victim.pid());
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    while std::fs::read_dir(&tasks).expect("it runs").count() < 9 && std::time::Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    for _ in 0..20 {
        let mut tracee = Tracee::freeze(victim.pid()).expect("freezes");
        assert_eq!(tracee.thread_count(), 9);
        tracee.install_stub(&[]).expect("stub");
        for i in 0..9 {
            let tid = tracee.tid(i);
            assert_eq!(tracee.syscall(i, libc::SYS_gettid, [0; 6]).expect("injects"), i64::from(tid));
        }
        tracee.thaw().expect("thaws");
    }
    assert_eq!(recover(victim.pid()).expect("looks"), Recovered::Untouched);
}

/// A thread in the vDSO may have read part of the clock's data. The same page has other data on another node.
#[test]
fn no_thread_stands_in_the_vdso() {
    let code = "import time\nwhile True: time.time(), time.monotonic(), time.time(), time.monotonic()";
    let victim = Victim::start("python3", &["-c", code]);
    let all = maps(victim.pid());
    let line = all.lines().find(|line| line.ends_with("[vdso]")).expect("it has one");
    let (start, end) = line.split(' ').next().and_then(|range| range.split_once('-')).expect("a range");
    let number = |text: &str| u64::from_str_radix(text, 16).expect("hexadecimal");
    for _ in 0..500 {
        let tracee = Tracee::freeze(victim.pid()).expect("freezes");
        let rip = tracee.original(0).regs.rip();
        assert!(!(number(start)..number(end)).contains(&rip), "{rip:x} is in {line}");
        tracee.thaw().expect("thaws");
    }
}

#[test]
fn no_call_is_made_on_the_programs_stack() {
    let victim = Victim::start("sleep", &["60"]);
    let mut tracee = Tracee::freeze(victim.pid()).expect("freezes");
    tracee.install_stub(&[]).expect("stub");
    // The alternate stack is made to cover all of memory: sigaltstack(2) refuses a change to a caller that runs on it.
    let all = [[0; 8], [0; 8], (1u64 << 47).to_le_bytes()].concat();
    let none = [[0; 8], 2u64.to_le_bytes(), [0; 8]].concat();
    for stack in [&all, &all, &none] {
        let at = tracee.scratch();
        tracee.write_mem(at, stack).expect("written");
        let got = tracee.syscall(0, libc::SYS_sigaltstack, [at, 0, 0, 0, 0, 0]).expect("injects");
        assert_eq!(got, 0);
    }
    tracee.thaw().expect("thaws");
}

#[test]
fn a_dead_tracer_loses_nothing() {
    let victim = Victim::start("sleep", &["60"]);
    let pid = victim.pid();
    let before = maps(pid);
    // A tracer thread that ends leaves its tracee just as a killed tracer process does.
    std::thread::spawn(move || {
        let mut tracee = Tracee::freeze(pid).expect("freezes");
        tracee.install_stub(&[]).expect("stub");
        tracee.syscall(0, libc::SYS_getpid, [0; 6]).expect("injects");
        std::mem::forget(tracee);
    })
    .join()
    .expect("the tracer ends");
    assert_ne!(before, maps(pid));
    assert_eq!(recover(pid).expect("recovers"), Recovered::Thawed);
    assert_eq!(before, maps(pid));
    std::thread::sleep(Duration::from_millis(100));
    assert!(status_line(pid, "State").contains("sleeping"));
}

/// Threads that the tracer had not yet asked anything run on when the tracer dies. The later recovery must not take
/// them back to where they were.
#[test]
fn threads_that_a_dead_tracer_has_not_reached_run_on() {
    let program = "import sys, threading, time
end = time.time() + 1.5
def work(n):
    while time.time() < end:
        if sum(i * n for i in range(300)) != 44850 * n: import os; os._exit(3)
all = [threading.Thread(target=work, args=(n,)) for n in range(4)]
[one.start() for one in all]; work(9); [one.join() for one in all]";
    let mut victim = Victim::start("/usr/bin/python3", &["-c", program]);
    let pid = victim.pid();
    for _ in 0..20 {
        std::thread::spawn(move || {
            let mut tracee = Tracee::freeze(pid).expect("freezes");
            tracee.install_stub(&[]).expect("stub");
            std::mem::forget(tracee);
        })
        .join()
        .expect("the tracer ends");
        std::thread::sleep(Duration::from_millis(10));
        assert_eq!(recover(pid).expect("recovers"), Recovered::Thawed);
    }
    assert!(victim.0.wait().expect("ends").success());
}

/// A freeze that failed in the middle has left threads traced. The next freeze by the same tracer takes them as they
/// are, whether they run, are stopped, or have a signal to report.
#[test]
fn what_a_failed_freeze_has_left_is_frozen() {
    let mut victim = Victim::start("sleep", &["1"]);
    let pid = victim.pid();
    for state in ["running", "stopped", "at a signal"] {
        linux::ptrace::seize(pid, 0).expect("seizes");
        match state {
            "stopped" => linux::ptrace::interrupt(pid).expect("interrupts"),
            "at a signal" => {
                // SAFETY: no pointers. It does nothing by itself.
                assert_eq!(unsafe { libc::kill(pid, libc::SIGURG) }, 0);
            }
            _ => {}
        }
        std::thread::sleep(Duration::from_millis(20));
        let mut tracee = Tracee::freeze(pid).expect(state);
        tracee.install_stub(&[]).expect("stub");
        tracee.thaw().expect("thaws");
        assert!(status_line(pid, "TracerPid").ends_with("\t0"), "{state}");
    }
    assert!(victim.0.wait().expect("ends").success());
}

#[test]
fn the_memory_of_a_killed_process_is_not_taken_for_empty() {
    use checkpoint::dump::{DumpError, tree::FrozenTree};
    let mut victim = Victim::start("sleep", &["60"]);
    let mut tree = FrozenTree::freeze(victim.pid()).expect("freezes");
    let images = tree.read_states().expect("read");
    let mut runs = 0;
    tree.for_each_run(&images, 0, |_| {
        runs += 1;
        Ok::<_, DumpError>(())
    })
    .expect("read");
    // No later read fails for a kill at the last run, which is like one in a scan of the page table.
    let read = tree.for_each_run(&images, 0, |_| {
        runs -= 1;
        if runs == 0 {
            victim.0.kill().expect("killed");
        }
        Ok::<_, DumpError>(())
    });
    assert!(read.is_err());
}
