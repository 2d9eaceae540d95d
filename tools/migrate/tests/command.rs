//! Runs `migrate` against a mock daemon, and checks its requests, its output and its exit codes.

use api::{ErrorKind, Explanation, Response};
use mock_daemon::{
    Daemon, assert_three_parts, err, out, parsed, refusals_have_their_exit_codes, refuse,
    says_how_to_start_one, snapshot,
};
use serde_json::json;

const MIGRATE: &str = env!("CARGO_BIN_EXE_migrate");

#[test]
fn migrate_prints_one_line_or_json() {
    let daemon = Daemon::start(|_| vec![Response::Migrated { reports: snapshot().migrations }]);
    let output = daemon.run(MIGRATE, &["42", "node2"]);
    assert!(output.status.success());
    let line =
        "process 42 node1 -> node2: 3.0 MiB in 768 pages, 1 round, total 1.25 s, frozen 45.5 ms, ratio 3.0\n";
    assert_eq!((out(&output).as_str(), err(&output).as_str()), (line, ""));
    let found = parsed(&out(&daemon.run(MIGRATE, &["42", "node2", "--json"])));
    assert_eq!(found[0]["freeze_ms"], 45.5);
    let output = daemon.run(MIGRATE, &["job:work", "best", "--dry-run", "--stop", "--timeout", "1.5s"]);
    assert!(out(&output).starts_with("dry run: "));
    let asked = daemon.requests().pop().expect("asked");
    assert_eq!((&asked["what"], &asked["to"]), (&json!("job:work"), &json!("best")));
    assert_eq!(
        (&asked["dry_run"], &asked["manner"]["stop"], &asked["timeout_ms"]),
        (&json!(true), &json!(true), &json!(1500))
    );
    for (option, post_copy) in
        [("--live", "remainder"), ("--post-copy", "at_once"), ("--no-post-copy", "never")]
    {
        daemon.run(MIGRATE, &["42", "node2", option]);
        assert_eq!(daemon.requests().pop().expect("asked")["manner"]["post_copy"], post_copy);
    }
}

#[test]
fn migrate_that_need_not_wait_or_move() {
    let daemon = Daemon::start(|request| match request["no_wait"].as_bool() {
        Some(true) => vec![Response::Done],
        _ => vec![Response::Migrated { reports: Vec::new() }],
    });
    assert!(out(&daemon.run(MIGRATE, &["42", "best", "--no-wait"])).contains("is asked to move"));
    assert!(out(&daemon.run(MIGRATE, &["42", "balance"])).contains("stays"));
    assert_eq!(parsed(&out(&daemon.run(MIGRATE, &["42", "balance", "--json"]))), json!([]));
}

#[test]
fn a_refused_migration_names_every_blocker() {
    let blockers = [("fd", "fd 5: established TCP connection to 10.0.0.9:80"), ("policy", "it is pinned")];
    let daemon = Daemon::start(move |_| vec![refuse(ErrorKind::NotMigratable, &blockers)]);
    let output = daemon.run(MIGRATE, &["42", "node2"]);
    assert_eq!(output.status.code(), Some(4));
    for (kind, what) in blockers {
        assert!(err(&output).contains(&format!("  why:  {kind}: {what}\n")), "{}", err(&output));
    }
}

#[test]
fn explain_lists_blockers_and_costs() {
    let daemon = Daemon::start(|request| {
        assert_eq!(request["request"], "explain");
        let blocked = request["to"] == "node2";
        let blocker = api::Blocker { kind: "fd".into(), what: "fd 5: TCP".into() };
        let blockers = if blocked { vec![blocker] } else { Vec::new() };
        let to = request["to"].as_str().unwrap_or_default().to_string();
        let (predicted_bytes, predicted_ms, predicted_freeze_ms) = (64 << 20, 200, 150);
        vec![Response::Explain(Explanation {
            pid: 42,
            pids: vec![42],
            to,
            blockers,
            next: "wait".into(),
            predicted_bytes,
            predicted_ms,
            predicted_freeze_ms,
        })]
    });
    let output = daemon.run(MIGRATE, &["42", "node3", "--explain"]);
    assert!(output.status.success());
    assert_eq!(
        out(&output),
        "process 42 can move to node3: predicted 64.0 MiB to carry, 200 ms in all, frozen for 150 ms\n"
    );
    let output = daemon.run(MIGRATE, &["42", "node2", "--explain"]);
    assert_eq!(output.status.code(), Some(4));
    assert!(out(&output).contains("fd         fd 5: TCP"), "{}", out(&output));
    assert_three_parts(&output, "migrate");
    let output = daemon.run(MIGRATE, &["42", "node2", "--explain", "--json"]);
    assert_eq!(output.status.code(), Some(4));
    assert_eq!(parsed(&out(&output))["blockers"][0]["what"], "fd 5: TCP");
}

#[test]
fn without_a_daemon_it_says_how_to_start_one() {
    says_how_to_start_one(MIGRATE, "migrate", &["1", "best"]);
}

#[test]
fn every_kind_of_refusal_has_its_exit_code() {
    refusals_have_their_exit_codes(
        MIGRATE,
        "migrate",
        &[&["42", "node2"], &["42", "node2", "--explain", "--json"]],
    );
}
