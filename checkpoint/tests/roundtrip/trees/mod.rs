//! Processes with their descendants.

mod common_pages;
mod edges;
mod leaders;
mod reports;
mod shares;

use super::harness::{Case, can_run, installed, migckpt, run};
use super::programs::same_output_with;
use crate::common::wait::{comes_true, exists};
use std::fs;

const TREE: &[&str] = &["--tree"];

/// A program that makes a tree with one of everything, reports that it is `ready`, and waits for the file `restored`.
/// After that, the program compares everything with what it had, and prints the differences.
const FAMILY: &str = include_str!("../../../../tests/programs/family.py");

#[test]
fn a_tree_with_one_of_everything() {
    if !can_run("a tree") {
        return;
    }
    let case = Case::new();
    let mut running = case.start("python3", &["-c", FAMILY]);
    case.await_ready(running.pid());
    let (pid, image) = (running.pid().to_string(), case.path("img"));
    let image = image.to_str().expect("UTF-8");
    let refused = run(&["dump", &pid, "--to", image]);
    assert_eq!(refused.status.code(), Some(4), "without --tree it is refused");
    let why = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(why.contains("child processes") && why.contains("--tree"), "{why}");
    case.save(&pid, &["--tree"]);
    assert!(!running.end().success());
    let shown = run(&["inspect", image, "--json"]);
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout).expect("JSON");
    let descendants = shown["descendants"].as_array().expect("a list");
    assert_eq!(descendants.len(), 9, "{descendants:#?}");
    for member in descendants {
        let pid = member["pid"].as_i64().expect("a PID") as i32;
        // The end of its parent has given the process to another one, which has to wait for it.
        assert!(comes_true(|| !exists(pid)), "{member} is left");
    }
    assert!(run(&["verify", image]).status.success());
    let mut restored = case.restore();
    fs::write(case.path("restored"), "").expect("written");
    assert!(restored.end().success(), "{}", case.output());
    assert_eq!(case.output(), "as it was\n");
}

#[test]
fn a_tree_that_is_left_running() {
    if !can_run("a tree left running") {
        return;
    }
    let case = Case::new();
    let mut running = case.start("python3", &["-c", FAMILY]);
    case.await_ready(running.pid());
    let (pid, image) = (running.pid().to_string(), case.path("img"));
    for _ in 0..5 {
        let _ = fs::remove_dir_all(&image);
        case.save(&pid, &["--tree", "--leave-running"]);
    }
    // The image cannot be restored while its processes live. The attempt changes nothing in them.
    let refused = run(&["restore", image.to_str().expect("UTF-8")]);
    assert_eq!(refused.status.code(), Some(4), "{}", String::from_utf8_lossy(&refused.stderr));
    fs::write(case.path("restored"), "").expect("written");
    assert!(running.end().success(), "{}", case.output());
    assert_eq!(case.output(), "as it was\n");
}

#[test]
fn a_failure_leaves_none_of_a_tree() {
    if !can_run("a tree's failure") {
        return;
    }
    let case = Case::new();
    let mut running = case.start("python3", &["-c", FAMILY]);
    case.await_ready(running.pid());
    let (pid, image) = (running.pid().to_string(), case.path("img"));
    let image = image.to_str().expect("UTF-8");
    case.save(&pid, &["--tree"]);
    running.end();
    // A file that all processes have open is gone. The restore notices this when the root's memory is there already.
    fs::rename(case.path("shared"), case.path("elsewhere")).expect("renamed");
    let failed = run(&["restore", image]);
    assert!(!failed.status.success());
    let shown: serde_json::Value =
        serde_json::from_slice(&run(&["inspect", image, "--json"]).stdout).expect("JSON");
    let descendants = shown["descendants"].as_array().expect("a list");
    for member in descendants {
        let pid = member["pid"].as_i64().expect("a PID") as i32;
        // The end of its parent has given the process to another one, which has to wait for it.
        assert!(comes_true(|| !exists(pid)), "{member} is left");
    }
    assert!(!exists(pid.parse().expect("a PID")));
    // The image is still as good as before.
    fs::rename(case.path("elsewhere"), case.path("shared")).expect("renamed");
    let mut restored = case.restore();
    fs::write(case.path("restored"), "").expect("written");
    assert!(restored.end().success(), "{}", case.output());
    assert_eq!(case.output(), "as it was\n");
}

#[test]
fn a_script_that_saves_itself_and_waits_for_the_commands_output_is_refused() {
    if !can_run("a tree around migckpt") {
        return;
    }
    let case = Case::new();
    let script = format!("said=$({} dump $$ --tree --to img); echo $?", migckpt().get_program().display());
    let mut running = case.start("sh", &["-c", &script]);
    assert!(running.end().success());
    assert!(case.output().contains("pipe") && case.output().ends_with("4\n"), "{}", case.output());
}

#[test]
fn a_pipeline() {
    let script = "cat input input | sort -n -k 4 | awk '{ n[$5]++; s += $3 } END { for (k in n) print k, n[k]; print s }' | sort | tail -n 40";
    same_output_with(TREE, "a pipeline", "sh", &["-c", script], 200_000, 2);
}

#[test]
fn a_shell_with_jobs() {
    let script = "work() { i=0; while [ $i -lt $1 ]; do i=$((i + 1)); x=$(((x * 31 + i) % 65521)); done; echo $1 $x; return $2; }
        work 40000 3 > a & one=$!; work 50000 0 > b & two=$!; work 100 5 > c & three=$!
        wait $one; echo first $?; wait $two; echo second $?; wait $three; echo third $?
        cat a b c; for n in 1 2 3 4 5 6; do expr $n \\* 7; work 4000 0; done";
    same_output_with(TREE, "bash", "bash", &["-c", script], 10, 2);
}

#[test]
fn make_with_four_jobs() {
    if !installed("make -j4", "make") {
        return;
    }
    let makefile = "all: $(foreach n,1 2 3 4 5 6 7 8,o$n)\n\t@cat $^ | sort\n\
        o%:\n\t@awk 'BEGIN { x = $*; for (i = 0; i < 2000000; i++) x = (x * 48271) % 2147483647; print $*, x }' > $@\n";
    let script = "rm -f o? && printf '%s' \"$0\" > Makefile && make -s -j4 all";
    same_output_with(TREE, "make -j4", "sh", &["-c", script, makefile], 10, 2);
}
