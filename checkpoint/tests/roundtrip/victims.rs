//! One test for each kernel feature.

use super::harness::{Case, descendants, skip_this};
use crate::common::wait::{exists, until};
use std::time::Duration;

/// Prepares a victim, saves and restores it `times` times, and lets it check itself.
pub fn survives_times(name: &str, times: usize) {
    survives_saved(name, times, &[]);
}

/// Like [`survives_times`], with further arguments for the dump.
pub fn survives_saved(name: &str, times: usize, arguments: &[&str]) {
    let Some(case) = Case::begin() else { return };
    let mut running = case.start_victim(name);
    let pid = running.pid();
    let save = || {
        let below = descendants(pid);
        case.save(pid, arguments);
        // The numbers of ended processes are free when somebody has waited for them.
        until("the end of its descendants", || !below.iter().any(|&pid| exists(pid)));
    };
    save();
    assert!(!running.end().success(), "it has ended before it was saved");
    let mut restored = case.restore();
    for _ in 1..times {
        case.await_restored(pid);
        // The process runs for a while in its restored state. Any other time would do.
        std::thread::sleep(Duration::from_millis(300));
        save();
        assert_eq!(restored.end().code(), Some(128 + 9), "{}", case.output());
        restored = case.restore();
    }
    case.await_restored(pid);
    case.passes(restored, name);
    let output = case.output();
    let not_had: Vec<&str> = output.lines().filter_map(|line| line.strip_prefix("NOT HAD ")).collect();
    if !not_had.is_empty() {
        skip_this(&format!("of it, what cannot be had here: {}", not_had.join(", ")));
    }
}

#[test]
fn memory() {
    survives_times("memory", 4);
}

/// Whether the CPU has protection keys.
fn has_keys() -> bool {
    let has = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default().contains(" ospke");
    if !has {
        skip_this("this CPU or kernel has no protection keys");
    }
    has
}

#[test]
fn protection_keys() {
    if has_keys() {
        survives_times("pkeys", 3);
    }
}

#[test]
fn protection_keys_of_a_family() {
    if has_keys() {
        survives_saved("pkeys-family", 3, &["--tree"]);
    }
}

#[test]
fn stacks_that_grow() {
    survives_times("stacks", 3);
}

#[test]
fn settings() {
    survives_times("traits", 3);
}

#[test]
fn threads() {
    survives_times("threads", 4);
}

#[test]
fn schedules_of_threads() {
    survives_times("schedules", 3);
}

#[test]
fn what_threads_have_of_the_leader_and_what_of_their_own() {
    survives_times("heirs", 2);
    survives_times("heirs-of-another", 2);
}

#[test]
fn locks_shared_by_processes() {
    survives_saved("futexes", 3, &["--tree"]);
}

#[test]
fn signals() {
    survives_times("signals", 2);
}

#[test]
fn a_handler_on_an_alternate_stack() {
    survives_times("altstack", 2);
}

#[test]
fn timers() {
    survives_times("timers", 1);
}

#[test]
fn timers_and_their_clocks() {
    survives_times("deadlines", 3);
}

#[test]
fn registrations_for_barriers() {
    survives_times("membarrier", 2);
}

#[test]
fn files() {
    survives_times("files", 1);
}

#[test]
fn identity() {
    survives_times("identity", 2);
}

#[test]
fn identity_of_a_user_without_rights() {
    survives_times("nobody", 2);
}

#[test]
fn seccomp_filters() {
    survives_times("filters", 3);
}

#[test]
fn strict_seccomp() {
    survives_times("strict", 3);
}

#[test]
fn credentials_of_threads() {
    survives_times("thread-credentials", 3);
}

#[test]
fn waits_until_a_time_and_for_locks() {
    survives_times("waits", 3);
}

#[test]
fn a_sleep_on_cpu_time() {
    survives_times("cpu-sleep", 3);
}

#[test]
fn interrupted_calls() {
    survives_times("restart", 4);
}
