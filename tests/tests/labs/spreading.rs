//! Tests `mosrun --spread`: the programs of a build run on all nodes, and their parents stay at home.

use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use systest::lab::{Lab, wait_for};
use systest::require_labs;

/// Each target computes for a moment, in a child of its shell.
const MAKEFILE: &str = "all: $(addprefix out,1 2 3 4 5 6 7 8 9 10 11 12)\nout%:\n\
\t@perl -e 'my $$x = $*; $$x = ($$x * 31 + $$_) % 65521 for 1..8_000_000; print qq($* $$x\\n)' >$@; echo $$? >>$@\n";

#[test]
fn a_build_runs_on_all_nodes() {
    require_labs!();
    let lab = Lab::up_with(3, &["--cpus-per-node", "0.5"]);
    lab.sh("node1", "mosctl policy set balance=off").ok();
    fs::write(lab.srv("node1", "Makefile"), MAKEFILE).expect("written");
    lab.sh("node1", "cd /srv && mosrun --spread -J build make -j6").ok();
    for target in 1..=12 {
        let result = (1..=8_000_000).fold(target, |x, step| (x * 31 + step) % 65521);
        let made = fs::read_to_string(lab.srv("node1", &format!("out{target}"))).expect("made");
        assert_eq!(made, format!("{target} {result}\n0\n"));
    }
    let history: Value = serde_json::from_str(&lab.sh("node1", "mosctl history --json").ok()).expect("JSON");
    let moves = history.as_array().expect("a list").iter().filter(|one| one["phase"] == "done");
    let places: BTreeSet<&str> = moves.filter_map(|one| one["to"].as_str()).collect();
    assert_eq!(places, BTreeSet::from(["node2", "node3"]), "{history}");
    for node in ["node2", "node3"] {
        let guests = || lab.sh(node, "pgrep -f '[m]igd shepherd host'").stdout;
        wait_for(&format!("{node} to be empty"), || guests().trim().is_empty().then_some(()));
    }
}

/// Each program that is placed on another node needs two new shepherds, which the fork servers of the nodes make.
#[test]
fn a_fork_server_and_its_daemon_may_die() {
    require_labs!();
    let lab = Lab::up(2);
    lab.sh("node1", "mosctl policy set balance=off").ok();
    let count = |node: &str, words: &str| lab.sh(node, &format!("pgrep -c -f '{words}'")).stdout;
    let moves = |name: &str| {
        let job = lab.start("node1", &format!("mosrun -J {name} sleep 5; echo $?"));
        lab.await_job("node1", name);
        lab.migrate(name, "node2");
        job
    };
    assert_eq!(moves("first").end().ok(), "0\n");
    for node in ["node1", "node2"] {
        assert_eq!(count(node, "[m]igd fork-server"), "1\n", "on {node}");
        lab.sh(node, "pkill -9 -f '[m]igd fork-server'").ok();
    }
    let away = moves("away");
    for node in ["node1", "node2"] {
        lab.sh(node, "kill -9 $(pgrep -f '[m]igd --name')").ok();
        wait_for("the end of the fork server", || (count(node, "[m]igd fork-server") == "0\n").then_some(()));
        lab.verb("restart", &["--daemon", node]).ok();
    }
    assert_eq!(away.end().ok(), "0\n", "shepherds outlive daemon and fork server");
    lab.await_up("node1", 2);
    assert_eq!(moves("last").end().ok(), "0\n");
    for node in ["node1", "node2"] {
        wait_for("the shepherds' end", || (count(node, "[m]igd shepherd") == "0\n").then_some(()));
    }
}
