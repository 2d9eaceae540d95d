//! Tests the requests by which programs ask whether a file is a terminal (`migd/homefs/src/client/streams/terminal_tests.rs`).

use crate::steps::{WAIT, tour};

/// Runs a program whose standard input is a terminal, and moves it to these nodes at its steps.
fn run_in_terminal(program: &str, nodes: &[&str]) {
    let lab = still_lab!(3);
    lab.put("jobs/job.py", format!("{WAIT}{program}"));
    let job = "stty rows 31 cols 97; true | mosrun -J away /usr/bin/python3 job.py 3<&0 </dev/tty";
    let running = lab.start_job("away", &format!("cd /srv/jobs; script -qec '{job}' /dev/null </dev/null"));
    tour(&lab, nodes);
    running.end().ok();
}

#[test]
fn each_kind_of_file_answers_as_at_home() {
    const ASKS: &str = include_str!("../../../programs/io/isatty/asks.py");
    run_in_terminal(ASKS, &["node2", "node3", "node1", "node2"]);
}

#[test]
fn no_signal_makes_a_terminal_seem_none() {
    const ASKS: &str = r#"
import signal
wait("0")
signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(signal.ITIMER_REAL, 0.0002, 0.0002)
wrong = sum(not os.isatty(0) for _ in range(3000))
signal.setitimer(signal.ITIMER_REAL, 0)
assert wrong == 0, wrong
"#;
    run_in_terminal(ASKS, &["node2"]);
}
