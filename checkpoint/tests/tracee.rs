//! Freezing and injecting calls on the live kernel: nothing may be left in a process that goes on.

mod common;

use checkpoint::tracee::{Recovered, Tracee, recover, restart};
use common::victim::{Victim, frozen};
use common::wait::await_state;
use std::process::Command;
use std::time::{Duration, Instant};

#[test]
fn leaves_no_trace() {
    let victim = Victim::asleep();
    let pid = victim.pid();
    let before = (victim.maps(), victim.status("SigBlk"));
    for _ in 0..200 {
        let mut tracee = frozen(pid);
        let got = tracee.syscall(0, libc::SYS_getpid, [0; 6]).expect("injects");
        assert_eq!(got, i64::from(pid));
        tracee.thaw().expect("thaws");
    }
    assert_eq!(before, (victim.maps(), victim.status("SigBlk")));
    assert_eq!(victim.status("TracerPid"), "0");
}

#[test]
fn one_that_executes_programs_all_the_time_is_read() {
    // Each shell executes the next one, which does the same.
    let next = "exec sh -c \"$0\" \"$0\"";
    let victim = Victim::start(Command::new("sh").args(["-c", next, next]));
    let pid = victim.pid();
    for _ in 0..300 {
        let tracee = Tracee::freeze(pid).expect("freezes");
        let first = victim.maps();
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
fn an_interrupted_sleep_does_not_end_early() {
    let program = "ends = []
signal.signal(signal.SIGUSR1, lambda *_: ends.append(1))
tell('ready')
while not ends:
    start = time.monotonic()
    result = libc.usleep(100000)
    assert ends or result == 0 and time.monotonic() - start >= 0.1";
    let mut victim = Victim::ready(program);
    for _ in 0..20 {
        frozen(victim.pid()).thaw().expect("thaws");
        // The freezes meet its sleeps at different points.
        std::thread::sleep(Duration::from_millis(20));
    }
    linux::wait::kill(victim.pid(), libc::SIGUSR1).expect("sent");
    assert!(victim.end().success());
}

#[test]
fn who_has_just_been_let_go_is_waiting_still() {
    let victim = Victim::asleep();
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
                [threading.Thread(target=f,daemon=True).start() for _ in range(8)]\ntell('ready'); time.sleep(1000)";
    let victim = Victim::ready(code);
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
    let code = "tell('ready')\nwhile True: time.time(), time.monotonic(), time.time(), time.monotonic()";
    let victim = Victim::ready(code);
    let all = victim.maps();
    let line = all.lines().find(|line| line.ends_with("[vdso]")).expect("it has one");
    let (start, end) = line.split(' ').next().and_then(|range| range.split_once('-')).expect("a range");
    let number = |text: &str| u64::from_str_radix(text, 16).expect("hexadecimal");
    for _ in 0..500 {
        let began = Instant::now();
        let tracee = Tracee::freeze(victim.pid()).expect("freezes");
        let rip = tracee.original(0).regs.rip();
        // A thread that gets no CPU for a second is left where it is.
        let has_waited = began.elapsed() >= Duration::from_secs(1);
        assert!(has_waited || !(number(start)..number(end)).contains(&rip), "{rip:x} is in {line}");
        tracee.thaw().expect("thaws");
    }
}

#[test]
fn no_call_is_made_on_the_programs_stack() {
    let victim = Victim::asleep();
    let mut tracee = frozen(victim.pid());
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
    let victim = Victim::asleep();
    let pid = victim.pid();
    let before = victim.maps();
    // A tracer thread that ends leaves its tracee just as a killed tracer process does.
    std::thread::spawn(move || {
        let mut tracee = frozen(pid);
        tracee.syscall(0, libc::SYS_getpid, [0; 6]).expect("injects");
        std::mem::forget(tracee);
    })
    .join()
    .expect("the tracer ends");
    assert_ne!(before, victim.maps());
    assert_eq!(recover(pid).expect("recovers"), Recovered::Thawed);
    assert_eq!(before, victim.maps());
    await_state(pid, 'S');
}

/// Threads that the tracer had not yet asked anything run on when the tracer dies. The later recovery must not take
/// them back to where they were.
#[test]
fn threads_that_a_dead_tracer_has_not_reached_run_on() {
    let program = "import sys, threading, time
ends = []
signal.signal(signal.SIGUSR1, lambda *_: ends.append(1))
def work(n):
    while not ends:
        if sum(i * n for i in range(300)) != 44850 * n: import os; os._exit(3)
all = [threading.Thread(target=work, args=(n,)) for n in range(4)]
[one.start() for one in all]; tell('ready'); work(9); [one.join() for one in all]";
    let mut victim = Victim::ready(program);
    let pid = victim.pid();
    for _ in 0..20 {
        std::thread::spawn(move || std::mem::forget(frozen(pid))).join().expect("the tracer ends");
        // The threads run on for a while. Any other time would do.
        std::thread::sleep(Duration::from_millis(10));
        assert_eq!(recover(pid).expect("recovers"), Recovered::Thawed);
    }
    linux::wait::kill(pid, libc::SIGUSR1).expect("sent");
    assert!(victim.end().success());
}

/// A freeze that failed in the middle has left threads traced. The next freeze by the same tracer takes them as they
/// are, whether they run, are stopped, or have a signal to report.
#[test]
fn what_a_failed_freeze_has_left_is_frozen() {
    let victim = Victim::asleep();
    let pid = victim.pid();
    for state in ["running", "stopped", "at a signal"] {
        linux::ptrace::seize(pid, 0).expect("seizes");
        match state {
            "stopped" => linux::ptrace::interrupt(pid).expect("interrupts"),
            "at a signal" => linux::wait::kill(pid, libc::SIGURG).expect("sent"),
            _ => {}
        }
        await_state(pid, if state == "running" { 'S' } else { 't' });
        let mut tracee = Tracee::freeze(pid).expect(state);
        tracee.install_stub(&[]).expect("stub");
        tracee.thaw().expect("thaws");
        assert_eq!(victim.status("TracerPid"), "0", "{state}");
        await_state(pid, 'S');
    }
}

#[test]
fn the_memory_of_a_killed_process_is_not_taken_for_empty() {
    use checkpoint::dump::{DumpError, tree::FrozenTree};
    let mut victim = Victim::asleep();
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
            victim.kill();
        }
        Ok::<_, DumpError>(())
    });
    assert!(read.is_err());
}
