//! Tests that `moslab bench` measures everything, and leaves nothing behind.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::fs;
use std::process::Stdio;
use systest::lab::{Ran, moslab, unique_name, wait_for, wait_until};

const MEASURES: [&str; 28] = [
    "freeze",
    "total",
    "heaps",
    "revisit",
    "container",
    "slowdown",
    "cpu",
    "memory",
    "start",
    "families",
    "large",
    "cc",
    "python",
    "walks",
    "files",
    "rehome",
    "shared",
    "link",
    "balancer",
    "faults",
    "network",
    "flows",
    "trusted",
    "shares",
    "make",
    "spread",
    "routes",
    "queue",
];

#[test]
fn a_short_run_measures_a_little_of_everything() {
    require_labs!();
    let ran =
        Ran::of(moslab().args(["bench", "--short", "--sizes", "8,16", "--json", "--name", &unique_name()]));
    let results: Value = serde_json::from_str(&ran.ok()).expect("JSON");
    assert_eq!(results["failed"], serde_json::json!([]), "a victim may have found its memory changed");
    let measures = results["measures"].as_array().expect("measures");
    let names: Vec<&str> = measures.iter().filter_map(|measure| measure["name"].as_str()).collect();
    assert_eq!(names, MEASURES);
    let skipped = results["skipped"].as_array().expect("what was left out");
    for measure in measures {
        let left_out = skipped.iter().filter(|skip| skip["measure"] == measure["name"]).count();
        let rows = measure["rows"].as_array().expect("rows");
        assert!(!rows.is_empty() || left_out > 0, "{measure}");
        // The values depend on the machine. This only checks that each goal has a value, or a reason why it has none.
        let without =
            measure["goals"].as_array().expect("goals").iter().filter(|goal| goal["value"].is_null());
        assert!(without.count() <= left_out, "{measure}");
    }
}

#[test]
fn a_run_that_is_killed_leaves_nothing() {
    require_labs!();
    let name = unique_name();
    let srv = format!("/var/lib/moslab/{name}/node1/srv");
    // The seed of a victim, which only its own command line contains.
    let victim = || {
        let ready =
            |file: &fs::DirEntry| fs::read_to_string(file.path()).is_ok_and(|text| text.starts_with("ready"));
        let file = fs::read_dir(&srv).ok()?.flatten().find(ready)?.file_name().into_string().ok()?;
        Some(file.strip_prefix("victim-")?.strip_suffix(".out")?.to_string())
    };
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let mut bench = moslab();
        bench.args(["bench", "--name", &name, "--only", "freeze", "--sizes", "64"]);
        let mut bench = bench.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("moslab can be run");
        let seed = wait_for("a victim", victim);
        kill(Pid::from_raw(bench.id() as i32), signal).expect("it runs");
        bench.wait().expect("it has ended");
        wait_until("the end of all", || what_is_left(&[&name, &seed]).is_empty());
    }
}

/// Processes with one of these words in their command lines, and folders with such a name.
fn what_is_left(words: &[&str; 2]) -> Vec<String> {
    let folders = ["/run/moslab", "/var/lib/moslab"].map(|folder| format!("{folder}/{}", words[0]));
    let mut left: Vec<String> =
        folders.into_iter().filter(|folder| fs::exists(folder).unwrap_or(true)).collect();
    for process in fs::read_dir("/proc").expect("/proc").flatten() {
        let command = fs::read(process.path().join("cmdline")).unwrap_or_default();
        let command = String::from_utf8_lossy(&command).into_owned();
        if command.split('\0').any(|word| words.contains(&word)) {
            left.push(command);
        }
    }
    left
}
