//! Tests guests that make many files, on several file systems and through moves.

use crate::steps::{await_step, go_on, start};
use systest::skip;

/// Fills new folders until it is told to end, and keeps some files open, locked or mapped. Each file has to stay the one of which fstat(2)
/// has told.
const MAKER: &str = include_str!("../../../programs/files/new_files/maker.py");

fn make_files_on(disk: &str) {
    let lab = still_lab!(3);
    let made = lab.sh("node1", &format!("cd /srv/jobs && mkdir disk && {disk} && chmod 777 disk"));
    if made.status != 0 {
        return skip(&format!("no such disk: {}", made.stderr.trim()));
    }
    let running = start(&lab, MAKER);
    await_step(&lab, "begun");
    lab.migrate_along("away", ["node2", "home", "node3", "node2", "home"]);
    go_on(&lab, "enough");
    running.end().ok();
}

#[test]
fn new_files_keep_their_numbers_through_moves() {
    make_files_on("mount -t tmpfs -o size=4G disk disk");
}

#[test]
fn new_files_keep_their_numbers_on_xfs() {
    make_files_on("truncate -s 4G image && mkfs.xfs -q image && mount -o loop image disk");
}

#[test]
fn new_files_keep_their_numbers_on_btrfs() {
    make_files_on("truncate -s 4G image && mkfs.btrfs -q image && mount -o loop image disk");
}
