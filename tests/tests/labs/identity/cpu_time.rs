//! Tests that the CPU time of a job goes on after moves: `times`, `getrusage`, a shell's `time`, `ulimit -t`.

use crate::steps::{WAIT, move_at, start, tour};
use systest::lab::wait_for;

/// Computes for 0.2 s of CPU time before each of five steps. Its own times must never go back.
const COMPUTES: &str = include_str!("../../../programs/identity/cpu_time/computes.py");

#[test]
fn a_shells_time_and_the_daemon_have_the_time_of_all_nodes() {
    let lab = still_lab!(3);
    lab.put("jobs/job.py", format!("{WAIT}{COMPUTES}"));
    // The first program's time is the shell's when `time` begins, and must not be missing at its end.
    let script = "TIMEFORMAT=\"%U %S\"; python3 -c \"import time\nwhile time.process_time() < 0.3: pass\"; time python3 job.py";
    let running = lab.start_job("away", &format!("cd /srv/jobs && mosrun -J away bash -c '{script}' 2>&1"));
    tour(&lab, &["node2", "node3", "node1", "node2", "node3"]);
    let said = running.end().ok();
    let numbers: Vec<f64> = said.split_whitespace().map(|word| word.parse().expect(&said)).collect();
    let [own, user, system] = numbers[..] else { panic!("{said}") };
    assert!(own >= 1.2 && (user + system - own).abs() < 0.3, "{said}");
    let whole_ms: f64 = wait_for("the daemon's count", || {
        let log = lab.log("node1");
        log.split("a job has ended").nth(1)?.split("cpu_ms=").nth(1)?.split(' ').next()?.parse().ok()
    });
    assert!((whole_ms / 1000.0 - own - 0.3).abs() < 0.4, "{whole_ms} ms for {said}");
}

/// Uses up its soft limit before the last move. No single task gets there, so the kernel sends nothing.
const LIMITED: &str = r#"
import resource, signal
def compute(until):
    while time.process_time() < until: pass
resource.setrlimit(resource.RLIMIT_CPU, (1, 2))
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGXCPU])
compute(0.5); wait("0"); compute(1.1)
signal.sigwait([signal.SIGXCPU]); print(resource.getrlimit(resource.RLIMIT_CPU), flush=True)
wait("warned"); compute(2.05); time.sleep(1000)
"#;

#[test]
fn ulimit_counts_the_time_of_all_nodes_away_and_at_home() {
    let lab = still_lab!(3);
    let running = start(&lab, LIMITED);
    tour(&lab, &["node2"]);
    move_at(&lab, "warned", "node2", "home");
    let ran = running.end();
    assert_eq!((ran.status, ran.stdout.as_str()), (137, "(1, 2)\n"));
}
