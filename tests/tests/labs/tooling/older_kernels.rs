//! Runs some tests again with the ways that daemons have for the oldest kernel in wide use (`tests/older`).

use std::process::Command;

const TESTS: [&str; 6] = [
    "files::strangers::the_next_read_has_each_change",
    "memory::mapped_files::readers_see_each_store_and_only_one_that_stays_brings_the_job_home",
    "files::positions::each_way_to_read_sees_each_way_to_write",
    "io::read_buffers::a_fork_takes_no_bytes_from_a_waiting_read",
    "io::terminal::keys_typed_reach_the_job",
    "files::walkers::working_directories_are_what_they_are_and_not_their_names",
];

#[test]
fn jobs_work_without_the_features_of_newer_kernels() {
    require_labs!();
    let mut older = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/older"));
    older.arg("6.1").arg(std::env::current_exe().expect("this program"));
    let ran = older.args(["--exact", "--test-threads=2"]).args(TESTS).output().expect("it runs");
    let (said, errors) = (String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
    // The quotes keep the other runner's summary out of the sum of all tests.
    assert!(said.contains(&format!("ok. {} passed", TESTS.len())), "{said:?}\n{errors}");
}
