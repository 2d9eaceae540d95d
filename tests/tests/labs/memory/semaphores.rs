//! Processes that leave home without others with which they share POSIX semaphores.

use crate::steps::{await_step, children, go_on, node_of, start, tour};
use systest::lab::{Lab, Running, wait_for};
use systest::setting;

fn start_in_c(lab: &Lab, mode: &str) -> Running {
    lab.put("jobs/job.c", include_str!("../../../programs/memory/semaphores/semaphores.c"));
    lab.sh("node1", "cd /srv/jobs && cc -mno-red-zone -pthread job.c -o job").ok();
    start(lab, &format!("os.execl('job', 'job', '{mode}')"))
}

#[test]
fn each_function_and_instruction_acts_as_at_home() {
    let lab = still_lab!(3);
    let running = start_in_c(&lab, "calls");
    let child = children(&lab, 1)[0];
    lab.sh("node1", &format!("migrate {child} node2 && touch /srv/jobs/on")).ok();
    await_step(&lab, "stores");
    assert_eq!(node_of(&lab, child).as_deref(), Some("node2"));
    go_on(&lab, "stores");
    await_step(&lab, "waits");
    wait_for("the way home", || node_of(&lab, child).filter(|node| node == "node1"));
    lab.sh("node1", &format!("migrate {child} node3")).ok();
    go_on(&lab, "waits");
    assert_eq!(running.end().ok(), "x");
}

#[test]
fn a_semaphore_guards_a_file_for_three_nodes_through_moves_and_signals() {
    let lab = still_lab!(3);
    let running = start_in_c(&lab, "count");
    let children = children(&lab, 3);
    let rounds = setting("SEMAPHORE_ROUNDS", 1);
    let ways = ["node2", "node3 --stop", "home", "node3 --post-copy", "home --post-copy"];
    for way in ways.repeat(rounds).into_iter().chain(["node2"]) {
        children.iter().for_each(|child| _ = lab.sh("node1", &format!("migrate {child} {way}")).ok());
    }
    assert!(children.iter().all(|&child| node_of(&lab, child).as_deref() == Some("node2")));
    lab.sh("node1", "touch /srv/jobs/on").ok();
    running.end().ok();
}

/// The pool is made away. Two tasks wait for each other, so no worker can do all of them.
const POOL: &str = include_str!("../../../programs/memory/semaphores/pool.py");

#[test]
fn workers_of_a_pool_part_and_meet_again_for_a_checkpoint() {
    let lab = still_lab!(3);
    for method in ["fork", "spawn"] {
        let running = start(&lab, &POOL.replace("METHOD", &format!("{method:?}")));
        tour(&lab, &["node2"]);
        await_step(&lab, "1");
        let [one, other] = children(&lab, 2)[..] else { unreachable!() };
        lab.migrate("away", "home");
        lab.sh("node1", &format!("migrate {one} node2 && migrate {other} node3")).ok();
        go_on(&lab, "1");
        await_step(&lab, "2");
        assert_eq!([one, other].map(|pid| node_of(&lab, pid).unwrap_or_default()), ["node2", "node3"]);
        lab.sh("node1", "mosctl checkpoint job:away --to /srv/saved").ok();
        assert_eq!([one, other].map(|pid| node_of(&lab, pid).unwrap_or_default()), ["node1", "node1"]);
        lab.migrate("away", "node3");
        go_on(&lab, "2");
        assert_eq!(running.end().ok(), "285\n285\n");
        lab.sh("node1", "rm /srv/jobs/*").ok();
        lab.await_end("away");
    }
}
