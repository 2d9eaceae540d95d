//! Tests guests that choose CPUs and priorities for their threads, as OpenMP, .NET and Bun do.

use crate::steps::{move_at, start, toured};
use systest::skip;

const CHOOSES: &str = include_str!("../../../programs/identity/scheduling/chooses.py");

#[test]
fn threads_get_their_cpus_and_priorities_away_and_bring_them_home() {
    if std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() < 2) {
        return skip("there is one CPU");
    }
    let lab = still_lab!(3);
    let running = start(&lab, CHOOSES);
    for (step, (at, to)) in [(1, 2), (2, 3), (3, 1), (1, 2), (1, 2), (1, 3)].into_iter().enumerate() {
        move_at(&lab, &step.to_string(), &format!("node{at}"), &format!("node{to}"));
    }
    running.end().ok();
}

const IDLE: &str = r#"
os.setpriority(0, 0, 3); os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
for step in range(3):
    wait(str(step))
    print(os.sched_getscheduler(0) == os.SCHED_IDLE, os.nice(1))
"#;

#[test]
fn an_idle_process_keeps_its_nice_value() {
    let lab = still_lab!(3);
    assert_eq!(toured(&lab, IDLE, &["node2", "node3", "node1"]), "True 4\nTrue 5\nTrue 6\n");
}

/// Asks and changes a process outside of the job, with right and wrong arguments.
const OF_ANOTHER: &str = include_str!("../../../programs/identity/scheduling/of_another.py");

#[test]
fn limits_and_scheduling_of_processes_outside_answer_as_at_home() {
    let lab = still_lab!(3);
    let others = "for n in 1 2; do setsid sleep 600 >/dev/null 2>&1 & echo $!; done >/srv/jobs/others";
    lab.sh_as(&lab.user(), "node1", others).ok();
    toured(&lab, OF_ANOTHER, &["node2", "node1"]);
}
