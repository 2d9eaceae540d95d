//! Tests where jobs run that are larger than one node, or that say what they need (`-b`, `-j`, `-m`).

use serde_json::Value;
use systest::lab::{Lab, wait_for, wait_until};

const ALL: [&str; 3] = ["node1", "node2", "node3"];
/// Ends before its CPU time alone shows a long run.
const WORKER: &str = "until (-e '/srv/enough' or (times)[0] > 0.9) { $x += $_ for 1..200_000 }";

/// The nodes of the processes whose commands begin so, in the order of their names.
fn nodes_of(lab: &Lab, command: &str) -> Vec<String> {
    let is_meant = |one: &&Value| one["command"].as_str().is_some_and(|text| text.starts_with(command));
    let all = lab.processes("node1");
    let mut nodes: Vec<String> =
        all.iter().filter(is_meant).filter_map(|one| Some(one["node"].as_str()?.into())).collect();
    nodes.sort();
    nodes
}

fn await_nodes(lab: &Lab, command: &str, wanted: &[&str]) {
    wait_until(&format!("`{command}` on {wanted:?}"), || nodes_of(lab, command) == wanted);
}

#[test]
fn a_pool_between_shells_spreads_soon_after_an_earlier_step() {
    let lab = lab!(3, "--cpus-per-node", "0.25");
    lab.put("work.pl", WORKER);
    let script = "perl -e '$x += $_ for 1..5_000_000; sleep 2'\nfor n in 1 2 3 4 5 6; do timeout 900 perl work.pl & done; wait";
    lab.put("pool.sh", script);
    let job = lab.start("node1", "cd /srv && mosrun sh -c 'sh pool.sh; echo done'");
    // The first workers may end before the last ones leave. Each goes with its `timeout`.
    wait_until("single workers on both hosts", || {
        let moves = lab.moves();
        let is_single = |one: &&Value| {
            one["phase"] == "done" && one["pids"].as_array().is_some_and(|pids| pids.len() <= 2)
        };
        ALL[1..].iter().all(|node| moves.iter().filter(is_single).any(|one| one["to"] == *node))
    });
    lab.sh("node1", "touch /srv/enough").ok();
    assert_eq!(job.end().ok(), "done\n");
}

#[test]
fn a_family_that_fits_on_no_node_is_parted() {
    let lab = lab!(3, "--cpus-per-node", "0", "--mem-per-node", "300M");
    let large = "$x .= 'x' x 1048576 for 1..130; sleep 1 until -e '/srv/enough'; print length($x), qq(\\n)";
    lab.put("large.pl", large);
    let job = lab.start("node1", "cd /srv && mosrun sh -c 'for n in 1 2 3; do perl large.pl & done; wait'");
    await_nodes(&lab, "perl", &ALL);
    // The copies that home retains count as free, and each guest counts once.
    wait_until("room on each node", || {
        let nodes = lab.json("node1", "mosctl nodes --json");
        let has_room = |node: &Value| {
            node["mem_available_bytes"].as_u64().is_some_and(|bytes| (20..170).contains(&(bytes >> 20)))
        };
        nodes.as_array().expect("a list").iter().all(has_room)
    });
    lab.sh("node1", "touch /srv/enough").ok();
    assert_eq!(job.end().ok(), "136314880\n".repeat(3));
}

#[test]
fn declared_memory_counts_before_it_is_used() {
    let lab = lab!(3, "--cpus-per-node", "0", "--mem-per-node", "1G");
    let _jobs = lab.start("node1", "for n in 1 2 3; do mosrun -m 600M sleep 900 & done; wait");
    await_nodes(&lab, "sleep", &ALL);
}

#[test]
fn two_homes_do_not_promise_the_same_memory() {
    let lab = lab!(3, "--cpus-per-node", "0", "--mem-per-node", "1G");
    let _job = lab.start("node1", "mosrun --on node3 -m 600M sleep 900");
    await_nodes(&lab, "sleep", &["node3"]);
    for home in ["node2", "node3"] {
        assert_eq!(lab.sh(home, "mosrun --on node3 -m 600M true").status, 125, "{home}");
    }
}

#[test]
fn all_jobs_of_a_burst_get_a_node_of_their_list() {
    let lab = lab!(3, "--cpus-per-node", "1,0.1,0.1", "--round-trip", "10ms");
    lab.set("balance=off");
    let _jobs = lab.start(
        "node1",
        "sleep 2; for n in $(seq 8); do mosrun -j node2,node3 perl -e '1 while 1' & done; wait",
    );
    let is_placed = |nodes: &Vec<String>| nodes.len() == 8 && nodes[0] != "node1";
    let nodes = wait_for("all jobs to leave", || Some(nodes_of(&lab, "perl")).filter(is_placed));
    assert_eq!((&*nodes[2], &*nodes[5]), ("node2", "node3"), "{nodes:?}");
}

#[test]
fn a_job_keeps_to_the_nodes_of_its_list() {
    let lab = lab!(3, "--cpus-per-node", "0.3,0.15,0.15");
    lab.put("loop.pl", "until (-e $ARGV[0]) { $x += $_ for 1..200_000 }");
    let spread = lab.start(
        "node1",
        "cd /srv && mosrun --spread -j 2-3 sh -c 'perl loop.pl one & perl loop.pl one; wait'",
    );
    await_nodes(&lab, "perl", &ALL[1..]);
    lab.sh("node1", "touch /srv/one").ok();
    spread.end().ok();
    let _job = lab.start("node1", "cd /srv && mosrun -J loop -j node2 perl loop.pl two");
    await_nodes(&lab, "perl loop.pl two", &["node2"]);
    lab.sh("node2", "mosctl expel && mosctl noblock").ok();
    await_nodes(&lab, "perl loop.pl two", &["node2"]);
}

#[test]
fn a_pin_of_a_job_holds_for_its_next_programs_and_a_refused_one_for_none() {
    let lab = lab!(2);
    lab.sh("node2", "mosctl block").ok();
    // Either home has heard of that, or the node refuses.
    lab.sh("node1", "mosrun -r 2 true").fails(125, "takes no guests");
    let _job = lab.start("node1", "mosrun -J steps sh -c 'sleep 901; sleep 902; sleep 903; true'");
    let pins_with = |program: &str| {
        await_nodes(&lab, program, &["node1"]);
        lab.processes("node1").iter().filter(|one| one["locked"] == true).count()
    };
    assert_eq!(pins_with("sleep 901"), 0);
    assert_ne!(lab.sh("node1", "mosctl pin job:steps node2").status, 0);
    assert_eq!(pins_with("sleep 901"), 0);
    lab.sh("node1", "mosctl pin job:steps && pkill -xf 'sleep 901'").ok();
    assert_eq!(pins_with("sleep 902"), 2);
    lab.sh("node1", "mosctl unpin job:steps && pkill -xf 'sleep 902'").ok();
    assert_eq!(pins_with("sleep 903"), 0);
}

#[test]
fn a_node_on_which_moves_fail_is_avoided() {
    let lab = lab!(3, "--cpus-per-node", "0.1,2,0.3");
    // The daemon goes on, but its shepherds lack descriptors for a sandbox.
    lab.sh("node2", "prlimit --pid $(pgrep -ox migd) --nofile=28:28").ok();
    wait_until("a job on the second best node", || {
        lab.sh("node1", "mosrun -j 2-3 sleep 1");
        let moves = lab.moves();
        let has = |to, phase| moves.iter().any(|one| one["to"] == to && one["phase"] == phase);
        has("node2", "failed") && has("node3", "done")
    });
    let _job = lab.start("node1", "mosrun -J nap sleep 900");
    wait_until("the reason", || {
        lab.sh("node1", "mosctl why job:nap").stdout.contains("moves to node2 keep failing")
    });
}
