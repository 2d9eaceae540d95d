//! Runs `mosctl` against a mock daemon, and checks its requests, its output and its exit codes.

use api::{DoctorCheck, Response, WhyReport};
use mock_daemon::{
    Daemon, assert_three_parts, err, out, parsed, refusals_have_their_exit_codes, says_how_to_start_one,
    snapshot,
};
use serde_json::json;
use std::process::Command;

const MOSCTL: &str = env!("CARGO_BIN_EXE_mosctl");

#[test]
fn mosctl_asks_what_its_verbs_say() {
    let daemon = Daemon::start(|_| vec![Response::Done]);
    for (args, wanted) in [
        (&["stay"][..], json!({"request": "node_switch", "switch": "stay"})),
        (&["nostay"], json!({"request": "node_switch", "switch": "nostay"})),
        (&["lstay"], json!({"request": "node_switch", "switch": "lstay"})),
        (&["nolstay"], json!({"request": "node_switch", "switch": "nolstay"})),
        (&["block"], json!({"request": "node_switch", "switch": "block"})),
        (&["noblock"], json!({"request": "node_switch", "switch": "noblock"})),
        (&["quiet"], json!({"request": "node_switch", "switch": "quiet"})),
        (&["noquiet"], json!({"request": "node_switch", "switch": "noquiet"})),
        (&["expel"], json!({"request": "expel", "deadline_ms": null})),
        (&["expel", "--deadline", "5s"], json!({"request": "expel", "deadline_ms": 5000})),
        (&["bring"], json!({"request": "bring"})),
        (&["setspeed", "20000"], json!({"request": "set_speed", "speed": 20000})),
        (&["pin", "42"], json!({"request": "pin", "what": "42", "node": null})),
        (&["pin", "job:x", "node2"], json!({"request": "pin", "what": "job:x", "node": "node2"})),
        (&["unpin", "42"], json!({"request": "unpin", "what": "42"})),
        (&["policy", "set", "a=b=c"], json!({"request": "policy_set", "key": "a", "value": "b=c"})),
    ] {
        let output = daemon.run(MOSCTL, args);
        assert!(output.status.success(), "{args:?}: {}", err(&output));
        assert_eq!(daemon.requests().pop(), Some(wanted), "{args:?}");
        let with_json: Vec<&str> = args.iter().copied().chain(["--json"]).collect();
        assert_eq!(parsed(&out(&daemon.run(MOSCTL, &with_json))), json!({"done": true}));
    }
    for wrong in [&["policy", "set", "novalue"][..], &["setspeed", "fast"], &["frobnicate"], &[], &["pin"]] {
        let output = daemon.run(MOSCTL, wrong);
        assert_eq!(output.status.code(), Some(2), "{wrong:?}");
        assert_three_parts(&output, "mosctl");
    }
}

#[test]
fn mosctl_shows_nodes() {
    let daemon = Daemon::start(|_| vec![Response::Snapshot(snapshot())]);
    let text = out(&daemon.run(MOSCTL, &["status"]));
    assert!(text.contains("node        node1") && text.contains("1 of 2 nodes up"), "{text}");
    let text = out(&daemon.run(MOSCTL, &["nodes"]));
    assert!(text.contains("10.0.0.2:7700") && text.contains("down") && text.contains("block"), "{text}");
    assert_eq!(text, out(&daemon.run(MOSCTL, &["cluster", "members"])));
    for name in ["node2", "2", "10.0.0.2", "10.0.0.2:7700"] {
        assert_eq!(out(&daemon.run(MOSCTL, &["whois", name])), "2 node2 10.0.0.2:7700 down\n");
    }
    assert!(out(&daemon.run(MOSCTL, &["whois", "here"])).starts_with("1 node1"));
    let output = daemon.run(MOSCTL, &["whois", "node9"]);
    assert_eq!(output.status.code(), Some(1));
    assert_three_parts(&output, "mosctl");
    assert_eq!(parsed(&out(&daemon.run(MOSCTL, &["nodes", "--json"])))[1]["blocked"], true);
    assert_eq!(parsed(&out(&daemon.run(MOSCTL, &["status", "--json"])))["nodes_up"], 1);
}

#[test]
fn mosctl_tells_why_policy_history_and_health() {
    let daemon = Daemon::start(|request| {
        let response = match request["request"].as_str() {
            Some("why") => Response::Why(WhyReport {
                pid: 42,
                decision: "stay".into(),
                reason: "no node is better by enough".into(),
                target: Some("node3".into()),
                numbers: [("gain_ms".to_string(), 12.5)].into(),
                ..WhyReport::default()
            }),
            Some("policy_show") => Response::Policy {
                settings: [("balance".into(), "true".into())].into(),
                remarks: vec!["guests_yield is asked for and not in force: no groups".into()],
            },
            Some("history") => Response::History { migrations: snapshot().migrations },
            _ => {
                let check = |name: &str, status: &str, next: &str| DoctorCheck {
                    name: name.into(),
                    status: status.into(),
                    found: "as found".into(),
                    next: next.into(),
                };
                Response::Doctor {
                    checks: vec![check("fuse", "ok", ""), check("uffd", "missing", "load it")],
                }
            }
        };
        vec![response]
    });
    let text = out(&daemon.run(MOSCTL, &["why", "42"]));
    assert!(text.contains("process 42: stay: no node is better") && text.contains("gain_ms"), "{text}");
    assert!(!text.contains("node3"), "it goes nowhere: {text}");
    let misspelt = daemon.run(MOSCTL, &["policy", "simulate", "--set", "hystersis=0.9"]);
    assert_eq!(misspelt.status.code(), Some(2));
    assert!(err(&misspelt).contains("did you mean `hysteresis`?"), "{}", err(&misspelt));
    let shown = out(&daemon.run(MOSCTL, &["policy", "show"]));
    assert_eq!(shown, "balance=true\n# guests_yield is asked for and not in force: no groups\n");
    assert_eq!(out(&daemon.run(MOSCTL, &["policy", "show", "--json"])), "{\"balance\":\"true\"}\n");
    assert!(out(&daemon.run(MOSCTL, &["history", "--since", "1h"])).contains("process 42 node1 -> node2"));
    assert_eq!(daemon.requests().pop().map(|r| r["since_secs"].clone()), Some(json!(3600)));
    let output = daemon.run(MOSCTL, &["doctor"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(out(&output).contains("next: load it"), "{}", out(&output));
    assert_three_parts(&output, "mosctl");
    let found = parsed(&out(&daemon.run(MOSCTL, &["doctor", "--json"])));
    assert_eq!(found[1]["status"], "missing");
}

#[test]
fn a_cluster_is_made_and_joined() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    let run = |args: &[&str]| Command::new(MOSCTL).args(args).output().expect("runs");
    let (key, installed, state) = (path("key"), path("etc/cluster.key"), path("state"));
    assert!(run(&["cluster", "init", "--key", &key]).status.success());
    let again = run(&["cluster", "init", "--key", &key]);
    assert_eq!(again.status.code(), Some(1), "a key is never overwritten");
    assert_three_parts(&again, "mosctl");
    let join = |address: &str, key: &str| {
        run(&["cluster", "join", address, "--key", key, "--install", &installed, "--state-dir", &state])
    };
    for none in ["no where", "localhost:none"] {
        let refused = join(none, &key);
        assert_eq!(refused.status.code(), Some(2));
        assert!(err(&refused).contains(none), "{}", err(&refused));
    }
    assert!(!std::path::Path::new(&installed).exists(), "nothing was changed");
    for _ in 0..2 {
        let joined = join("10.0.0.1", &key);
        assert!(joined.status.success(), "{}", err(&joined));
    }
    assert_eq!(std::fs::read(&installed).expect("installed"), std::fs::read(&key).expect("made"));
    // The daemon must find the member in its settings.
    let settings = setup::config::Settings { state_dir: Some(state.clone().into()), ..Default::default() };
    let seeds = || settings.clone().resolve().expect("resolves").seeds;
    assert_eq!(seeds(), ["10.0.0.1:7700"]);
    assert!(join("localhost", &key).status.success(), "settings take names too");
    assert_eq!(seeds(), ["10.0.0.1:7700", "localhost"]);
    // A node can leave only when its daemon does not run, and the key is not lost.
    let leave = |socket: &str| {
        run(&["--socket", socket, "cluster", "leave", "--key", &installed, "--state-dir", &state])
    };
    let running = Daemon::taking_jobs();
    let refused = leave(&running.socket.to_string_lossy());
    assert_eq!(refused.status.code(), Some(1));
    assert_three_parts(&refused, "mosctl");
    assert_eq!(seeds().len(), 2, "nothing was changed");
    assert!(leave(&path("none")).status.success());
    assert_eq!((seeds().len(), std::path::Path::new(&installed).exists()), (0, false));
    assert_eq!(
        std::fs::read(path("etc/cluster.key.left")).expect("kept"),
        std::fs::read(&key).expect("made")
    );
    assert!(join("10.0.0.1", &key).status.success(), "it can come back");
    let other = path("other");
    assert!(run(&["cluster", "init", "--key", &other]).status.success());
    let wrong = join("10.0.0.1", &other);
    assert_eq!(wrong.status.code(), Some(1), "another cluster's key does not replace this one's");
    std::fs::write(path("cut"), "-----BEGIN").expect("written");
    assert_three_parts(&join("10.0.0.1", &path("cut")), "mosctl");
}

#[test]
fn doctor_works_without_a_daemon() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    let settings = format!("name = 'n1'\nstate_dir = '{}'\nkey = '{}'\n", path("state"), path("key"));
    let (config, socket) = (path("migd.toml"), path("none"));
    let doctor = |text: &str| {
        std::fs::write(&config, text).expect("written");
        let output = Command::new(MOSCTL)
            .args(["--socket", &socket, "doctor", "--json", "--config", &config])
            .output()
            .expect("runs");
        assert_eq!(output.status.code(), Some(1), "{}", err(&output));
        assert_three_parts(&output, "mosctl");
        let found = parsed(&out(&output));
        let of =
            |name: &str| found.as_array().expect("a list").iter().find(|one| one["name"] == name).cloned();
        (of("settings").expect("settings"), of("cluster key"), of("daemon").expect("the daemon"))
    };
    let (file, key, daemon) = doctor(&settings);
    assert_eq!((&file["status"], &daemon["status"]), (&json!("ok"), &json!("missing")));
    assert!(key.expect("a check")["found"].as_str().is_some_and(|found| found.contains("no cluster key")));
    assert!(daemon["next"].as_str().is_some_and(|next| next.contains("systemctl start migd")), "{daemon}");
    let (file, ..) = doctor(&format!("{settings}[policy]\nmax-guests = 1\n"));
    assert!(file["found"].as_str().is_some_and(|found| found.contains("line 5")), "{file}");
}

#[test]
fn doctor_finds_that_files_cannot_be_opened_by_handle() {
    let status_with = |bounds: &str| {
        let output = Command::new("setpriv")
            .args(["--bounding-set", bounds, MOSCTL, "--socket", "/dev/null", "doctor", "--json"])
            .output()
            .expect("runs");
        let found = parsed(&out(&output));
        let check = found.as_array().expect("a list").iter().find(|one| one["name"] == "file handles");
        check.expect("a check")["status"].clone()
    };
    if !nix::unistd::geteuid().is_root() {
        return skips::skip_this("only root has the capability");
    }
    assert_eq!(status_with("-mknod"), "ok");
    assert_eq!(status_with("-dac_read_search,-sys_admin"), "degraded");
}

#[test]
fn mosctl_reload_says_what_has_changed_and_what_waits() {
    let answer =
        Response::Reloaded { changed: vec!["max_guests=3".into()], needs_restart: vec!["cpus".into()] };
    let daemon = Daemon::start(move |_| vec![answer.clone()]);
    let text = out(&daemon.run(MOSCTL, &["reload"]));
    assert!(
        text.starts_with("max_guests=3\n") && text.contains("cpus") && text.contains("restart"),
        "{text}"
    );
    assert_eq!(daemon.requests(), [json!({"request": "reload"})]);
    assert_eq!(parsed(&out(&daemon.run(MOSCTL, &["reload", "--json"])))["needs_restart"], json!(["cpus"]));
}

#[test]
fn without_a_daemon_it_says_how_to_start_one() {
    says_how_to_start_one(MOSCTL, "mosctl", &["status"]);
}

#[test]
fn every_kind_of_refusal_has_its_exit_code() {
    refusals_have_their_exit_codes(MOSCTL, "mosctl", &[&["expel"], &["pin", "42"]]);
}

#[test]
fn a_signal_goes_to_another_home_only_if_no_other_job_can_be_meant() {
    let signalled = |homes: &'static [&str], silent: usize, what: &str| {
        let daemon = Daemon::start(move |request| {
            vec![match request["request"].as_str() {
                Some("snapshot") => Response::Snapshot(Default::default()),
                Some("cluster") => {
                    let job = snapshot().processes.remove(0);
                    let at = |home: &&str| api::ProcessInfo { home: home.to_string(), ..job.clone() };
                    let snapshot = api::Snapshot { processes: homes.iter().map(at).collect(), ..snapshot() };
                    let unanswered = vec![Default::default(); silent];
                    Response::Cluster(api::cluster::Cluster { snapshot, unanswered, events: Vec::new() })
                }
                _ => Response::Signalled { pids: vec![42] },
            }]
        });
        let status = daemon.run(MOSCTL, &["kill", what]).status.code().expect("a status");
        (status, daemon.requests().pop().expect("a request"))
    };
    let ask = json!({"request": "signal", "what": "job:work", "signal": 15});
    assert_eq!(signalled(&["n2"], 0, "job:work"), (0, json!({"request": "at", "node": "n2", "ask": ask})));
    let looked = json!({"request": "cluster", "interval_ms": null});
    assert_eq!(signalled(&["n2", "n3"], 0, "job:work"), (2, looked.clone()));
    assert_eq!(signalled(&["n2"], 1, "job:work"), (5, looked));
    assert_eq!(signalled(&["n2"], 0, "42").1["request"], "signal", "a PID is one of this node");
}
