//! Tests calls that name an open file by a path such as `/proc/self/fd/3`.

use crate::steps::{pass_at, start, tour};

const PROGRAM: &str = include_str!("../../../programs/io/fd_paths/program.py");

#[test]
fn open_files_are_watched_and_get_names() {
    let lab = still_lab!(3);
    let running = start(&lab, PROGRAM);
    tour(&lab, &["node2"]);
    pass_at(&lab, "stayed", "node2");
    running.end().ok();
}
