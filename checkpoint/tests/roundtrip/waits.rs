//! Calls that a freeze interrupts while signals with handlers are pending: each must end as it would without the
//! freeze.

use super::harness::{Case, can_run, skip_this};
use crate::common::wait::await_state;
use linux::thread_kick::signal_thread;
use linux::wait::kill;
use nix::sys::signal::Signal;
use std::fs;
use std::time::Duration;

/// Stops a process, and sends each thread a signal whose handler runs when the process goes on. `restored`: the process
/// is restored first.
fn with_handlers(restored: bool) {
    let case = Case::new();
    let mut running = case.start_victim("handlers");
    let pid = running.pid();
    kill(pid, libc::SIGSTOP).expect("stops");
    await_state(pid, 'T');
    for line in fs::read_to_string(case.path("threads")).expect("threads").lines() {
        let (tid, signal) = line.split_once(' ').expect("two numbers");
        let number: i32 = signal.parse().expect("a number");
        let signal = Signal::try_from(number).expect("a signal");
        signal_thread(tid.parse().expect("a TID"), signal).expect("sent");
    }
    if restored {
        case.dump(&mut running);
        running = case.restore();
    } else {
        case.save(pid, &["--leave-running"]);
    }
    await_state(pid, 'T');
    case.go();
    kill(pid, libc::SIGCONT).expect("continues");
    case.passes(running, "handlers");
}

#[test]
fn handlers_in_interrupted_calls() {
    if can_run() {
        with_handlers(true);
    }
}

#[test]
fn handlers_in_interrupted_calls_of_the_original() {
    if can_run() {
        with_handlers(false);
    }
}

/// Saves a program again and again while it runs. No call may end with an error because of that, and none may wait
/// longer.
fn saved_while_it_runs(name: &str) {
    let case = Case::new();
    let running = case.start_victim(name);
    let pid = running.pid().to_string();
    case.go();
    for round in 0..4 {
        std::thread::sleep(Duration::from_millis(300));
        let (code, said) = case.try_save(&pid, &["--leave-running"]);
        // Its calls wait for four seconds, in which a busy machine makes fewer dumps.
        if code != Some(0) && said.contains("ended") {
            if round == 0 {
                skip_this("it has ended before its first dump");
            }
            break;
        }
        assert_eq!(code, Some(0), "dump: {said}");
    }
    case.passes(running, name);
}

#[test]
fn saved_while_it_waits() {
    if can_run() {
        saved_while_it_runs("restart");
    }
}

/// The victim's filter does not allow restart_syscall(2).
#[test]
fn saved_while_it_waits_under_a_filter() {
    if can_run() {
        saved_while_it_runs("filters");
    }
}
