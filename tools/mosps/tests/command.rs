//! Runs `mosps` against a mock daemon, and checks its requests, its output and its exit codes.

use api::Response;
use mock_daemon::{
    Daemon, assert_three_parts, out, parsed, refusals_have_their_exit_codes, says_how_to_start_one, snapshot,
};
use serde_json::{Value, json};

const MOSPS: &str = env!("CARGO_BIN_EXE_mosps");

#[test]
fn mosps_has_a_row_a_process() {
    let daemon = Daemon::start(|_| vec![Response::Snapshot(snapshot())]);
    let text = out(&daemon.run(MOSPS, &["-a"]));
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 3, "{text}");
    for word in ["PID", "JOB", "USER", "HOME", "NODE", "STATE", "CPU%", "RSS", "MOVES", "FREEZE", "CANTMOVE"]
    {
        assert!(lines[0].contains(word), "{text}");
    }
    assert!(lines[1].contains("xz -9 big") && lines[1].contains("5.0M") && lines[1].contains("45.5 ms"));
    assert!(lines[2].contains("fd 5: a TCP connection") && !text.contains('\u{1b}'), "{text}");
    let found = parsed(&out(&daemon.run(MOSPS, &["-a", "--json"])));
    let fields = [
        "pid",
        "job",
        "user",
        "home",
        "node",
        "state",
        "cpu_pct",
        "rss_bytes",
        "migrations",
        "locked",
        "cantmove",
        "last_freeze_ms",
        "command",
    ];
    for process in found.as_array().expect("an array") {
        for field in fields {
            assert!(process.get(field).is_some(), "{field} is missing in {process}");
        }
    }
    assert_eq!((&found[0]["cantmove"], &found[0]["last_freeze_ms"]), (&Value::Null, &json!(45.5)));
    for job in ["work", "job:work"] {
        let found = parsed(&out(&daemon.run(MOSPS, &["-a", "-J", job, "--json"])));
        assert_eq!(found.as_array().map(Vec::len), Some(1), "{job}");
    }
}

#[test]
fn mosps_watches_until_its_reader_has_gone() {
    let daemon = Daemon::start(|_| vec![Response::Snapshot(snapshot()); 500]);
    let text = format!("{MOSPS} -a --json --watch 0.1 | head -n 3; echo ${{PIPESTATUS[0]}}");
    let text = out(&daemon.run("bash", &["-c", &text]));
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 4, "{text}");
    assert!(parsed(lines[2]).is_array(), "one document a line");
    assert_eq!(lines[3], "141");
    assert_eq!(daemon.requests()[0]["interval_ms"], 100);
    for wrong in ["nan", "inf", "-1", "x"] {
        let output = daemon.run(MOSPS, &[&format!("--watch={wrong}")]);
        assert_eq!(output.status.code(), Some(2), "{wrong}");
        assert_three_parts(&output, "mosps");
    }
}

#[test]
fn what_cannot_be_written_is_said() {
    let daemon = Daemon::start(|_| vec![Response::Snapshot(snapshot())]);
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").expect("opens");
    let output = daemon.command(MOSPS).stdout(full).output().expect("runs");
    assert_eq!(output.status.code(), Some(1));
    assert_three_parts(&output, "mosps");
}

#[test]
fn without_a_daemon_it_says_how_to_start_one() {
    says_how_to_start_one(MOSPS, "mosps", &[]);
}

#[test]
fn every_kind_of_refusal_has_its_exit_code() {
    refusals_have_their_exit_codes(MOSPS, "mosps", &[&[], &["--watch", "0.1"]]);
}

#[test]
fn a_list_that_lacks_a_node_is_printed_and_says_so() {
    let daemon = Daemon::start(|_| {
        let unanswered = vec![api::cluster::Unanswered { node: "node7".into(), why: "too old".into() }];
        vec![Response::Cluster(api::cluster::Cluster {
            snapshot: snapshot(),
            unanswered,
            events: Vec::new(),
        })]
    });
    let output = daemon.run(MOSPS, &["--cluster"]);
    assert_eq!(output.status.code(), Some(5));
    assert_three_parts(&output, "mosps");
    assert!(out(&output).contains("xz -9 big") && mock_daemon::err(&output).contains("node7: too old"));
}
