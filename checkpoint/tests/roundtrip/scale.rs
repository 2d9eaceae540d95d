//! Many threads, mappings or processes, which are saved and restored twice.

use super::victims::{survives_saved, survives_times};

#[test]
fn a_thousand_threads() {
    survives_times("threads-1000", 2);
}

#[test]
fn ten_thousand_mappings() {
    survives_times("mappings-10000", 2);
}

#[test]
fn five_hundred_processes() {
    survives_saved("processes-500", 2, &["--tree"]);
}
