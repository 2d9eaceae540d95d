//! Tests guests that choose CPUs and priorities for their threads, as OpenMP, .NET and Bun do.

use crate::steps::{expect_at, go_on, lab, start, tour};
use systest::require_labs;

const CHOOSES: &str = r#"
import threading
get, bind = os.sched_getaffinity, os.sched_setaffinity
every = get(0); first, last = {min(every)}, {max(every)}
def thread():
    made = threading.Thread(target=time.sleep, args=[1000], daemon=True); made.start()
    return made.native_id
wait("0"); wait("1")
for cpu in every: bind(0, {cpu}); assert get(0) == {cpu}
bind(0, every)
bound, free = thread(), thread()
bind(bound, last); os.sched_setscheduler(free, os.SCHED_BATCH, os.sched_param(0)); os.setpriority(0, free, 9)
state = lambda: [(get(tid), os.sched_getscheduler(tid), os.getpriority(0, tid)) for tid in (0, bound, free)]
away = state(); assert away[1][0] == last and away[2] == (every, os.SCHED_BATCH, 9)
wait("2")
assert state() == away, state()
# Only its deputy knows that this job is bound.
wait("3")
bind(free, first); assert (get(bound), get(free)) == (last, first)
bind(bound, every); bind(free, every)
wait("4")
try: bind(0, {8000}); sys.exit("no such CPU")
except OSError: assert get(0) == every
wait("5")
"#;

#[test]
fn threads_get_their_cpus_and_priorities_away_and_bring_them_home() {
    require_labs!();
    if std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() < 2) {
        return skips::skip_this("there is one CPU");
    }
    let lab = lab();
    let running = start(&lab, CHOOSES);
    for (step, (at, to)) in [(1, 2), (2, 3), (3, 1), (1, 2), (1, 2), (1, 3)].into_iter().enumerate() {
        let step = step.to_string();
        crate::steps::await_step(&lab, &step);
        // The daemon hears of a retreat a moment after the job runs.
        systest::lab::wait_for("the move's end", || {
            (lab.job("node1", "away")?["state"] != "moving").then_some(())
        });
        expect_at(&lab, &step, &format!("node{at}"));
        lab.migrate("away", &format!("node{to}"));
        go_on(&lab, &step);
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
    require_labs!();
    let lab = lab();
    let running = start(&lab, IDLE);
    tour(&lab, &["node2", "node3", "node1"]);
    assert_eq!(running.end().ok(), "True 4\nTrue 5\nTrue 6\n");
}
