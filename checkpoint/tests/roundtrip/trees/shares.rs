//! Processes that share what threads share, and threads that do not.

use crate::common::wait::{await_state, tracer, until};
use crate::harness::Case;
use crate::victims::survives_saved;
use std::fs;

#[test]
fn processes_that_share() {
    survives_saved("shares", 2, &["--tree"]);
}

#[test]
fn threads_with_directories_of_their_own() {
    survives_saved("apart", 2, &["--tree"]);
}

#[test]
fn a_leader_that_has_ended() {
    let Some(case) = Case::begin() else { return };
    let mut running = case.start_victim("leaderless");
    let root = running.pid();
    let is_free = |&tid: &i32| tracer(tid) == Some(0);
    for _ in 0..2 {
        case.save(root, &["--tree"]);
        running.end();
        running = case.restore();
        // `/proc` tells no program of a leader that has ended, so its renewed end is the sign of the restore.
        await_state(root, 'Z');
        until("its other threads", || linux::proc::tids(root).is_ok_and(|tids| tids.iter().all(is_free)));
        fs::remove_dir_all(case.path("img")).expect("removed");
    }
    case.go();
    let (status, output) = (running.end(), case.output());
    assert!(status.code() == Some(7) && output.contains("PASS leaderless"), "{status}: {output}");
}
