//! Tests memfds and deleted files that are mapped shared.

use crate::steps::{await_step, go_on, start, toured};
use systest::lab::wait_until;

/// Changes three files in all ways, and knows what each must hold. The second is sealed, and the third is as those of
/// Python's `multiprocessing.Array`.
pub const WRITER: &str = include_str!("../../../programs/memory/memory_files/writer.py");

#[test]
fn they_go_ahead_and_arrive_with_all_changes() {
    let lab = still_lab!(3);
    let running = start(&lab, WRITER);
    for (step, to) in ["node2", "node3", "home", "node2"].into_iter().enumerate() {
        await_step(&lab, &step.to_string());
        if to == "node3" {
            lab.sh("node1", "migrate --dry-run job:away home").ok();
        }
        let said = lab.migrate_report("away", &format!("{to} --no-post-copy"));
        let rounds = said["round_list"].as_array().expect("rounds");
        let ahead: u64 = rounds.iter().rev().skip(1).filter_map(|round| round["pages"].as_u64()).sum();
        assert!(said["bytes"].as_u64().expect("bytes") - (ahead << 12) < 6 << 20, "{to}: {said}");
        go_on(&lab, &step.to_string());
    }
    await_step(&lab, "closed");
    wait_until("the host to free the files", || {
        !lab.sh("node2", "ls -l /proc/*/fd").stdout.contains("memfd:plain")
    });
    go_on(&lab, "closed");
    running.end().ok();
}

#[test]
fn one_that_is_locked_or_may_get_a_name_stays_the_same_file() {
    require_linux!(6, 7, "reads of a mapped file away");
    const KEEPER: &str = include_str!("../../../programs/memory/memory_files/keeper.py");
    let lab = still_lab!(3);
    toured(&lab, KEEPER, &["node2", "node1", "node2", "node3", "node1", "node2"]);
}
