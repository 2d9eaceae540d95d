//! Tests `mosrun --spread`: the programs of a build run on all nodes, and their parents stay at home.

use serde_json::Value;
use std::collections::BTreeSet;
use systest::lab::{Lab, Running, wait_until};

/// Each target computes for a moment, in a child of its shell.
const MAKEFILE: &str = "all: $(addprefix out,1 2 3 4 5 6 7 8 9 10 11 12)\nout%:\n\
\t@perl -e 'my $$x = $*; $$x = ($$x * 31 + $$_) % 65521 for 1..4_000_000; print qq($* $$x\\n)' >$@; echo $$? >>$@\n";

#[test]
fn a_build_runs_on_all_nodes() {
    let lab = lab!(3, "--cpus-per-node", "0.5");
    lab.set("balance=off");
    lab.put("Makefile", MAKEFILE);
    lab.sh("node1", "cd /srv && mosrun --spread -J build make -j6").ok();
    for target in 1..=12 {
        let result = (1..=4_000_000).fold(target, |x, step| (x * 31 + step) % 65521);
        let made = lab.read(&format!("out{target}"));
        assert_eq!(made, format!("{target} {result}\n0\n"));
    }
    let history = lab.moves();
    let moves = history.iter().filter(|one| one["phase"] == "done");
    let places: BTreeSet<&str> = moves.filter_map(|one| one["to"].as_str()).collect();
    assert_eq!(places, BTreeSet::from(["node2", "node3"]), "{history:?}");
    for node in ["node2", "node3"] {
        let guests = || lab.sh(node, "pgrep -f '[m]igd shepherd host'").stdout;
        wait_until(&format!("{node} to be empty"), || guests().trim().is_empty());
    }
}

#[test]
fn a_batch_runs_on_all_nodes() {
    run_batch(1.5, "perl run.pl");
}

#[test]
fn a_batch_of_short_programs_behind_shells_runs_on_all_nodes() {
    run_batch(0.4, "sh -c 'perl run.pl $0; exit'");
}

#[test]
fn a_batch_of_scripts_with_tiny_programs_runs_on_all_nodes() {
    run_batch(0.0, "sh -c 'for n in $(seq 20); do [ -e enough ] || perl run.pl >/dev/null; done; echo $0'");
}

/// The script as a whole would come home for each `ps`, as it would for each `curl`.
#[test]
fn programs_of_a_script_that_needs_its_busy_home_are_placed_one_after_the_other() {
    let lab = lab!(2, "--cpus-per-node", "0.5");
    let work = "perl -e 'until ((times)[0] > 0.6) { $x += $_ for 1..1_000_000 }'";
    lab.put("job", format!("until [ -e enough ]; do {work} && ps -p $$ -o comm=; done"));
    let busy = lab.start("node1", "until [ -e /srv/enough ]; do :; done");
    let job = lab.start("node1", "cd /srv && mosrun sh job | uniq");
    await_placement(&lab, "node2");
    lab.sh("node1", "touch /srv/enough").ok();
    assert_eq!(job.end().ok(), "sh\n");
    busy.end().ok();
}

fn await_placement(lab: &Lab, node: &str) {
    let is_it = |one: &Value| one["cause"] == "placement" && one["phase"] == "done" && one["to"] == node;
    wait_until(&format!("a run that is placed on {node}"), || lab.moves().iter().any(is_it));
}

/// Runs a command for each of 200 numbers, without `--spread`. `run.pl` computes for so many `seconds`, until some runs have been placed
/// on both other nodes.
fn run_batch(seconds: f64, command: &str) {
    let lab = lab!(3, "--cpus-per-node", "0.5");
    let run = format!(
        "until (-e 'enough' or (times)[0] > {seconds}) {{ $x += $_ for 1..1_000_000 }} print qq(@ARGV\\n)"
    );
    lab.put("run.pl", run);
    let job = lab.start(
        "node1",
        &format!("cd /srv && seq 200 >all && mosrun xargs -a all -P3 -n1 {command} | sort -n"),
    );
    for node in ["node2", "node3"] {
        await_placement(&lab, node);
    }
    lab.sh("node1", "touch /srv/enough").ok();
    assert!(job.end().ok().lines().eq((1..=200).map(|number| number.to_string())));
}

/// Each job that goes to another node needs two new shepherds, which the fork servers of the nodes make.
#[test]
fn a_fork_server_and_its_daemon_may_die() {
    let lab = lab!(2);
    lab.set("balance=off");
    let count = |node: &str, words: &str| lab.sh(node, &format!("pgrep -c -f '{words}'")).stdout;
    let moves = |name: &str| {
        lab.start_away(
            name,
            &format!("mosrun -J {name} sh -c 'until [ -e /srv/{name} ]; do sleep 0.1; done'; echo $?"),
        )
    };
    let end = |name: &str, job: Running| {
        lab.put(name, "");
        job.end().ok()
    };
    assert_eq!(end("first", moves("first")), "0\n");
    for node in ["node1", "node2"] {
        assert_eq!(count(node, "[m]igd fork-server"), "1\n", "on {node}");
        lab.sh(node, "pkill -9 -f '[m]igd fork-server'").ok();
    }
    let away = moves("away");
    for node in ["node1", "node2"] {
        lab.sh(node, "kill -9 $(pgrep -f '[m]igd --name')").ok();
        wait_until("the end of the fork server", || count(node, "[m]igd fork-server") == "0\n");
        lab.verb("restart", &["--daemon", node]).ok();
    }
    assert_eq!(end("away", away), "0\n", "shepherds outlive daemon and fork server");
    lab.await_up("node1", 2);
    assert_eq!(end("last", moves("last")), "0\n");
    for node in ["node1", "node2"] {
        wait_until("the shepherds' end", || count(node, "[m]igd shepherd") == "0\n");
    }
}

/// A lab whose first node is so slow that each program leaves it, with `placed` and three versions of its library in `/srv`.
fn slow_home() -> Lab {
    let lab = Lab::still(2, &[]);
    lab.put("placed.c", include_str!("../../../programs/cluster/spreading/placed.c"));
    lab.sh("node1", "mosctl setspeed 100").ok();
    let build =
        "cd /srv && mkdir lib && for n in 1 2 3; do cc -shared -fPIC -DNUMBER=$n placed.c -o $n.so; done &&
        cp 1.so lib/last.so && cc placed.c /srv/lib/last.so -o placed";
    lab.sh("node1", build).ok();
    lab
}

fn spread(lab: &Lab, script: &str) -> Running {
    lab.put("script", script);
    lab.start("node1", "cd /srv && AT_HOME=$(readlink /proc/self/ns/pid) mosrun --spread sh -e script")
}

/// All that one program has used is changed before the next one, with and without a pause in which leases begin.
const CHANGES: &str = include_str!("../../../programs/cluster/spreading/changes.sh");

#[test]
fn a_program_in_the_house_of_an_earlier_one_sees_the_files_as_they_are() {
    require_labs!();
    let lab = slow_home();
    let wanted = [1, 2, 3, 3, 1, 3, 2, 1].map(|n| format!("{n} {n} {n} {n} {n} {n} {n}\n{n} 0\n")).concat();
    assert_eq!(spread(&lab, CHANGES).end().ok(), wanted);
    let shepherds = lab.read("shepherds");
    assert!(
        shepherds.lines().collect::<BTreeSet<_>>().len() < shepherds.lines().count(),
        "none was used again: {shepherds}"
    );
    lab.await_gone(&["node1", "node2"], "migd shepherd");
    assert_eq!(lab.sh("node1", "find /run/migd/shepherds /run/migd/away -mindepth 1").ok(), "");
}

const LEAVINGS: &str = include_str!("../../../programs/cluster/spreading/leavings.sh");

#[test]
fn a_house_passes_on_no_rights_or_locks_and_may_be_lost_while_it_is_vacant() {
    require_labs!();
    let lab = slow_home();
    let (mut job, vacant) = (spread(&lab, LEAVINGS), lab.srv("node1", "vacant"));
    wait_until("the last sandbox", || vacant.exists() || !job.runs());
    lab.sh("node2", "pkill -9 -f '[s]hepherd host'");
    lab.sh("node1", "rm -f /srv/vacant").ok();
    assert_eq!(
        job.end().ok(),
        "1 secret\n1 secret\n1 refused\n1 secret\n1 1 unlocked\n1 1 orphan\n1 1 retreat\n1 1 143\n\
         1 1 without its shepherd\n1 1 without its house\n"
    );
    lab.await_gone(&["node1", "node2"], "migd shepherd");
}

/// The host makes the task of a program that still runs at home, and the program may be another one by its freeze.
#[test]
fn a_program_may_change_while_it_is_placed() {
    require_labs!();
    let lab = slow_home();
    lab.put("changing.c", include_str!("../../../programs/cluster/spreading/changing.c"));
    lab.sh("node1", "cd /srv && cc changing.c -o 0.out && cp 0.out 1.out && mkdir 0 1").ok();
    lab.sh("node1", "cd /srv && printf 0 >0/number && printf 1 >1/number").ok();
    // The group of a lab's commands has no number in the node.
    let script =
        "setsid -w sh -ec 'for n in $(seq 5); do for change in directory mapping group child program; do
        ./placed; ./0.out $change; done; done'";
    let wanted = "1 directory\n1 mapping\n1 group\n1 child\n1 program\n".repeat(5);
    assert_eq!(spread(&lab, script).end().ok(), wanted);
    // A changing program also ends if it stays at home. The 25 others have to leave.
    let placed = lab.sh("node1", "mosctl history | grep placement | grep -vc failed").ok();
    assert!(placed.trim().parse::<u32>().expect("a number") > 25, "only {placed} were placed");
    lab.await_gone(&["node1", "node2"], "migd shepherd");
}

/// The shepherd of a vacant sandbox looks at a program only after it has asked the host for a task.
const HINDERED: &str = r#"
./placed; perl -e 'open K, "/dev/kmsg" or die; 1 while (times)[0] < 0.5; print readlink("/proc/self/ns/pid") eq $ENV{AT_HOME}'
./placed; ./placed echo next
perl -MIO::Socket::INET -e '$listens = IO::Socket::INET->new(Listen => 1, LocalAddr => "127.0.0.1:7070") or die;
    open F, ">listens"; print { $listens->accept } "served
"; sleep 1' &
until [ -e listens ]; do sleep 0.1; done
./placed; bash -c 'exec ./placed cat </dev/tcp/127.0.0.1/7070'; wait"#;

#[test]
fn a_program_for_a_vacant_house_may_have_a_blocker_or_a_socket() {
    require_labs!();
    assert_eq!(spread(&slow_home(), HINDERED).end().ok(), "1 11 1 next\n1 1 served\n");
}

/// The workers are busy in a second thread, until each is in a sandbox without its parent. One may leave again before it has run at home.
const LATE_PARENT: &str = include_str!("../../../programs/cluster/spreading/late_parent.py");

#[test]
fn a_parent_that_was_placed_too_early_comes_home_and_its_children_are_spread() {
    let lab = lab!(2, "--cpus-per-node", "1");
    lab.sh("node1", "mosctl policy set balance=off && mosctl setspeed 100").ok();
    lab.put("parent.py", LATE_PARENT);
    assert_eq!(spread(&lab, "timeout 100 /usr/bin/python3 parent.py").end().ok(), "7 7 7 7\n");
}

#[test]
fn a_program_for_which_no_node_was_free_is_placed_later() {
    require_labs!();
    let lab = slow_home();
    lab.sh("node2", "mosctl block").ok();
    let job = spread(&lab, "./placed; echo away");
    lab.until("node1", "[ $(ps -o times= -C placed) -ge 1 ]");
    lab.sh("node2", "mosctl noblock").ok();
    assert_eq!(job.end().ok(), "1 away\n");
}
