//! Runs `mosmon` against a mock daemon, and checks its requests, its output and its exit codes.

use api::Response;
use mock_daemon::{
    Daemon, assert_three_parts, out, parsed, refusals_have_their_exit_codes, says_how_to_start_one, snapshot,
};

const MOSMON: &str = env!("CARGO_BIN_EXE_mosmon");

#[test]
fn mosmon_once_has_everything() {
    let daemon = Daemon::start(|_| vec![Response::Snapshot(snapshot())]);
    let text = out(&daemon.run(MOSMON, &["--once"]));
    for wanted in ["node2", "down", "xz -9 big", "frozen 45.5 ms"] {
        assert!(text.contains(wanted), "{wanted}: {text}");
    }
    assert!(!text.contains('\u{1b}'));
    let found = parsed(&out(&daemon.run(MOSMON, &["--once", "--json"])));
    for part in ["nodes", "processes", "migrations"] {
        assert!(found[part].as_array().is_some_and(|list| !list.is_empty()), "{part}");
    }
    let output = daemon.run(MOSMON, &[]);
    assert_eq!(output.status.code(), Some(1), "there is no terminal");
    assert_three_parts(&output, "mosmon");
}

#[test]
fn without_a_daemon_it_says_how_to_start_one() {
    says_how_to_start_one(MOSMON, "mosmon", &["--once"]);
}

#[test]
fn every_kind_of_refusal_has_its_exit_code() {
    refusals_have_their_exit_codes(MOSMON, "mosmon", &[&["--once"]]);
}
