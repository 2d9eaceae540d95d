//! Tests workers that were forked from a large parent: their memory must stay in common, wherever they move.

use crate::steps::{await_step, go_on, start, toured};
use systest::lab::{Lab, wait_until};

/// All processes change and drop other pages all the time. `ask` has a worker check its memory and whatever `own` has given
/// it, and returns whether most of that memory is in common.
pub const POOL: &str = include_str!("../../../programs/memory/pools/pool.py");

fn forgetful_lab() -> Lab {
    let lab = Lab::still(3, &[]);
    lab.set("keep_memory_ms=0");
    lab
}

const TOURING: &str = include_str!("../../../programs/memory/pools/touring.py");

#[test]
fn workers_from_home_and_from_hosts_keep_their_pages_in_common() {
    require_labs!();
    let lab = forgetful_lab();
    let running = start(&lab, &format!("{POOL}{TOURING}"));
    for (step, to) in ["node2", "node3", "home", "node2", "home"].into_iter().enumerate() {
        await_step(&lab, &step.to_string());
        match step {
            1 => drop(lab.sh("node1", "migrate --dry-run job:away home").ok()),
            3 => lab.set("keep_memory_ms=60000"),
            _ => {}
        }
        lab.migrate("away", to);
        wait_until("the history of the first three processes", || {
            let all = lab.processes("node1");
            all.iter().filter(|process| process["migrations"] == step + 1).count() == 3
        });
        go_on(&lab, &step.to_string());
    }
    running.end().ok();
}

#[test]
fn workers_keep_what_a_fork_would_lack() {
    require_labs!();
    const UNLIKE: &str = include_str!("../../../programs/memory/pools/unlike.py");
    let lab = forgetful_lab();
    toured(&lab, &format!("{POOL}{UNLIKE}"), &["node2", "node1"]);
}

/// On the way out, the tasks of the older workers go back to the sandbox's program. On the way home, the new one has a deputy.
#[test]
fn workers_that_join_during_a_move_have_the_pages_too() {
    require_labs!();
    const JOINING: &str = r#"
workers = [worker()]
for step in ("node2", "home"):
    work(step); workers.append(worker()); work(step + "-there")
    assert all(shares := [ask(one) for one in workers]), (step, shares)
end(workers)
"#;
    let lab = forgetful_lab();
    lab.set("migration_bandwidth=10000000");
    let running = start(&lab, &format!("{POOL}{JOINING}"));
    for (to, node) in [("node2", "node2"), ("home", "node1")] {
        await_step(&lab, to);
        let moving = lab.begin_move("away", to, 4);
        go_on(&lab, to);
        moving.end().ok();
        assert_eq!(lab.place("away"), node);
        go_on(&lab, &format!("{to}-there"));
    }
    running.end().ok();
}
