//! Signals whose handlers lack `SA_RESTART` end only those calls of a guest that they would end at home.

use systest::lab::wait_until;

#[test]
fn only_calls_that_sleep_fail_with_eintr() {
    let lab = still_lab!(3);
    lab.put("job.c", include_str!("../../../programs/io/interrupted/interrupted.c"));
    lab.sh("node1", "cd /srv && cc -pthread job.c -o job").ok();
    let mut job = lab.start_job("timers", "cd /srv && mosrun -J timers ./job </dev/null");
    let turns = || lab.length("turns");
    for (to, more) in [("node2", 100), ("home", 1), ("node2", 10), ("home", 1), ("node2", 10)] {
        lab.migrate("timers", to);
        let before = turns();
        wait_until("further turns", || turns() > before + more || !job.runs());
    }
    assert_eq!(lab.place("timers"), "node2");
    lab.put("end", "");
    assert_eq!(job.end().ok(), "");
}
