//! Processes that share what threads share, and threads that do not.

use super::common_pages::child_of;
use crate::common::wait::{await_state, until};
use crate::harness::{Case, can_run};
use std::fs;

/// Saves a victim with its descendants, restores it, and does so once more. Then lets it check itself, and expects it
/// to end with the status `wanted`.
fn survives_twice(name: &str, wanted: i32) {
    if !can_run(name) {
        return;
    }
    let case = Case::new();
    let mut running = case.start_victim(name);
    let (root, image) = (running.pid(), case.path("img"));
    for turn in [1, 2] {
        let pid = if turn == 1 { root } else { child_of(running.pid()) };
        assert_eq!(pid, root);
        case.save(pid, &["--tree"]);
        running.end();
        running = case.restore();
        await_let_go(&case, root, wanted == 0);
        fs::remove_dir_all(&image).expect("removed");
    }
    case.go();
    let status = running.end();
    let output = case.output();
    assert!(status.code() == Some(wanted) && output.contains(&format!("PASS {name}")), "{status}: {output}");
}

/// Waits until the restored process has been let go. If the leader has ended, `/proc` tells no program of it, so its
/// renewed end is the sign.
fn await_let_go(case: &Case, pid: i32, leads: bool) {
    if leads {
        return case.await_restored(pid);
    }
    await_state(pid, 'Z');
    let is_free = |&tid: &i32| {
        linux::proc::status::Status::read(tid).is_ok_and(|it| it.decimal("TracerPid") == Some(0))
    };
    until("its other threads", || linux::proc::tids(pid).is_ok_and(|tids| tids.iter().all(is_free)));
}

#[test]
fn processes_that_share() {
    survives_twice("shares", 0);
}

#[test]
fn threads_with_directories_of_their_own() {
    survives_twice("apart", 0);
}

#[test]
fn a_leader_that_has_ended() {
    survives_twice("leaderless", 7);
}
