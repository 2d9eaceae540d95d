//! Processes with their descendants.

mod common_pages;
mod edges;
mod leaders;
mod reports;
mod shares;

use super::harness::{Case, Running, installed, migckpt, run};
use super::programs::same_output;
use crate::common::wait::{exists, until};
use crate::files::open_files::prepared;
use std::fs;

const TREE: &[&str] = &["--tree"];

/// A program that makes a tree with one of everything, reports that it is `ready`, and waits for the file `restored`.
/// After that, the program compares everything with what it had, and prints the differences.
const FAMILY: &str = include_str!("../../../../tests/programs/family.py");

/// Lets [`FAMILY`] check itself.
#[track_caller]
fn family_is_as_it_was(case: &Case, mut running: Running) {
    fs::write(case.path("restored"), "").expect("written");
    assert!(running.end().success(), "{}", case.output());
    assert_eq!(case.output(), "as it was\n");
}

/// Saves and restores a program's tree twice. After each restore the program checks itself when it finds the file
/// `lookN`, and makes `lookedN`.
fn looks_after_two_restores(program: &str) {
    let Some(case) = Case::begin() else { return };
    let mut running = prepared(&case, program);
    let root = running.pid();
    for turn in [1, 2] {
        case.save(root, TREE);
        running.end();
        running = case.restore();
        case.await_restored(root);
        fs::write(case.path(&format!("look{turn}")), "").expect("written");
        case.await_file(&format!("looked{turn}"));
        fs::remove_dir_all(case.path("img")).expect("removed");
    }
    assert!(running.end().success(), "{}", case.output());
    assert_eq!(case.output(), "as it was\n");
}

/// PIDs of the processes below the root of the image.
fn saved_descendants(case: &Case) -> Vec<i32> {
    let shown = run(&["inspect", case.path("img").to_str().expect("UTF-8"), "--json"]);
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout).expect("JSON");
    let descendants = shown["descendants"].as_array().expect("a list");
    descendants.iter().map(|member| member["pid"].as_i64().expect("a PID") as i32).collect()
}

#[test]
fn a_tree_with_one_of_everything() {
    let Some(case) = Case::begin() else { return };
    let mut running = case.start_ready("python3", &["-c", FAMILY]);
    let (pid, image) = (running.pid().to_string(), case.path("img"));
    let image = image.to_str().expect("UTF-8");
    let (code, why) = case.try_save(&pid, &[]);
    assert!(code == Some(4) && why.contains("child processes") && why.contains("--tree"), "{why}");
    case.save(&pid, &["--tree"]);
    assert!(!running.end().success());
    let descendants = saved_descendants(&case);
    assert_eq!(descendants.len(), 9, "{descendants:?}");
    // The end of their parents has given the processes to another one, which has to wait for them.
    until("the end of its descendants", || !descendants.iter().any(|&pid| exists(pid)));
    assert!(run(&["verify", image]).status.success());
    family_is_as_it_was(&case, case.restore());
}

#[test]
fn a_tree_that_is_left_running() {
    let Some(case) = Case::begin() else { return };
    let running = case.start_ready("python3", &["-c", FAMILY]);
    let (pid, image) = (running.pid().to_string(), case.path("img"));
    for _ in 0..5 {
        let _ = fs::remove_dir_all(&image);
        case.save(&pid, &["--tree", "--leave-running"]);
    }
    // The image cannot be restored while its processes live. The attempt changes nothing in them.
    case.restore_ends_with(4, &[]);
    family_is_as_it_was(&case, running);
}

#[test]
fn a_failure_leaves_none_of_a_tree() {
    let Some(case) = Case::begin() else { return };
    let mut running = case.start_ready("python3", &["-c", FAMILY]);
    case.save(running.pid(), TREE);
    running.end();
    // A file that all processes have open is gone. The restore notices this when the root's memory is there already.
    fs::rename(case.path("shared"), case.path("elsewhere")).expect("renamed");
    assert_ne!(case.try_restore(&[]).0, Some(0));
    let descendants = saved_descendants(&case);
    // The end of their parents has given the processes to another one, which has to wait for them.
    until("the end of its descendants", || !descendants.iter().any(|&pid| exists(pid)));
    assert!(!exists(running.pid()));
    // The image is still as good as before.
    fs::rename(case.path("elsewhere"), case.path("shared")).expect("renamed");
    family_is_as_it_was(&case, case.restore());
}

#[test]
fn a_script_that_saves_itself_and_waits_for_the_commands_output_is_refused() {
    let Some(case) = Case::begin() else { return };
    let script = format!("said=$({} dump $$ --tree --to img); echo $?", migckpt().get_program().display());
    let mut running = case.start("sh", &["-c", &script]);
    assert!(running.end().success());
    assert!(case.output().contains("pipe") && case.output().ends_with("4\n"), "{}", case.output());
}

#[test]
fn a_pipeline() {
    let script = "cat input input | sort -n -k 4 | awk '{ n[$5]++; s += $3 } END { for (k in n) print k, n[k]; print s }' | sort | tail -n 40";
    same_output("sh", &["-c", script], 200_000, 2);
}

#[test]
fn a_shell_with_jobs() {
    let script = "work() { i=0; while [ $i -lt $1 ]; do i=$((i + 1)); x=$(((x * 31 + i) % 65521)); done; echo $1 $x; return $2; }
        work 40000 3 > a & one=$!; work 50000 0 > b & two=$!; work 100 5 > c & three=$!
        wait $one; echo first $?; wait $two; echo second $?; wait $three; echo third $?
        cat a b c; for n in 1 2 3 4 5 6; do expr $n \\* 7; work 4000 0; done";
    same_output("bash", &["-c", script], 10, 2);
}

#[test]
fn make_with_four_jobs() {
    if !installed("make") {
        return;
    }
    let makefile = "all: $(foreach n,1 2 3 4 5 6 7 8,o$n)\n\t@cat $^ | sort\n\
        o%:\n\t@awk 'BEGIN { x = $*; for (i = 0; i < 2000000; i++) x = (x * 48271) % 2147483647; print $*, x }' > $@\n";
    let script = "rm -f o? && printf '%s' \"$0\" > Makefile && make -s -j4 all";
    same_output("sh", &["-c", script, makefile], 10, 2);
}
