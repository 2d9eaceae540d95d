//! The files in the state directory, as an earlier daemon or the first release has left them.

use super::{Node, folder_and_key, free_port};
use api::{NodeInfo, NodeSwitch, Request, Response};
use std::fs;
use std::process::Command;

fn own(node: &Node) -> NodeInfo {
    node.snapshot().nodes.into_iter().find(|one| one.name == "n1").expect("itself")
}

#[test]
fn orders_outlive_the_daemon_and_what_stopping_implies_does_not() {
    let (folder, key) = folder_and_key();
    let port = free_port();
    let start = || Node::start(folder.path(), "n1", port, &key, None);
    let node = start();
    let ask = |node: &Node, request: Request| node.client().call(&request).expect("root may");
    ask(&node, Request::Drain { node: "here".into(), deadline_ms: Some(1000) });
    ask(&node, Request::NodeSwitch { switch: NodeSwitch::Lstay });
    ask(&node, Request::NodeSwitch { switch: NodeSwitch::Quiet });
    ask(&node, Request::SetSpeed { speed: 12_345 });
    // The daemon is killed, not stopped.
    drop(node);
    let node = start();
    let found = own(&node);
    assert!(found.draining && found.lstay && !found.blocked && !found.stay, "{found:?}");
    assert_eq!(found.speed, 12_345, "also where the start names another");
    assert!(node.snapshot().remarks.iter().any(|remark| remark.contains("quiet")), "it would be forgotten");
    ask(&node, Request::Undrain { node: "n1".into() });
    ask(&node, Request::NodeSwitch { switch: NodeSwitch::Nolstay });

    // To stop, the daemon lets no guest in and no process out. The next daemon does not keep to that.
    node.stop();
    let found = own(&start());
    assert!(!found.draining && !found.lstay && !found.blocked, "{found:?}");
}

#[test]
fn the_first_releases_folder_is_taken_over() {
    let (folder, key) = folder_and_key();
    let state = folder.path().join("n1/state");
    fs::create_dir_all(&state).expect("a folder");
    let gone = free_port();
    let members =
        format!("[{{\"address\": \"127.0.0.1:{gone}\", \"bump\": 1766500000000, \"name\": \"n2\"}}]");
    for (name, text) in [
        ("members.json", members.as_str()),
        ("seeds", "127.0.0.1:9\n"),
        ("speed.json", "{\n  \"speed\": 23000\n}"),
        (
            "history.jsonl",
            "{\"id\":41,\"pid\":7,\"pids\":[7],\"job\":\"x\",\"from\":\"n1\",\"to\":\"n2\",\"phase\":\"done\",\
             \"cause\":\"user\",\"bytes\":1,\"wire_bytes\":1,\"pages\":1,\"rounds\":1,\"total_ms\":1.0,\
             \"freeze_ms\":1.0,\"round_list\":[],\"freeze\":{},\"error\":null,\"ended_unix_ms\":1766500000000}\n",
        ),
    ] {
        fs::write(state.join(name), text).expect("written");
    }
    let node = Node::start_with(folder.path(), "n1", free_port(), &key, &[]);
    assert_eq!(own(&node).speed, 23_000);
    match node.client().call(&Request::History { since_secs: None }) {
        Ok(Response::History { migrations }) => assert_eq!((migrations.len(), migrations[0].id), (1, 41)),
        other => panic!("{other:?}"),
    }
    // The saved member is called, and comes.
    let _other = Node::start(folder.path(), "n2", gone, &key, None);
    node.wait_for("up", &["n1", "n2"]);
}

/// Moves the times in a text (Unix time, ms) by `ms`.
fn shifted(text: &str, ms: i64) -> String {
    let shift = |word: &[u8]| {
        let word = String::from_utf8_lossy(word);
        word.parse::<i64>()
            .ok()
            .filter(|_| word.len() == 13)
            .map_or(word.to_string(), |time| (time + ms).to_string())
    };
    text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()).map(shift).collect()
}

/// `checkpoint/tests/released/make-state` has made the sample.
#[test]
fn the_folder_of_ee226f4d_is_taken_over() {
    let (folder, key) = folder_and_key();
    let (state, archive) = (folder.path().join("n1/state"), folder.path().join("state.tar"));
    let packed = include_bytes!("../../../checkpoint/tests/released/ee226f4d/state.tar.zst");
    fs::write(&archive, zstd::decode_all(&packed[..]).expect("unpacks")).expect("written");
    fs::create_dir_all(&state).expect("a folder");
    assert!(
        Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(&state).status().expect("tar").success()
    );
    // Finished jobs are kept for a week, so the sample is moved to a minute ago. Its member gets a port of this test's.
    let read = |name: &str| fs::read_to_string(state.join(name)).expect("in the sample");
    let now = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_millis() as i64;
    let (ms, port) = (now - 60_000 - read("birth.json").parse::<i64>().expect("a time"), free_port());
    let finished = fs::read_dir(state.join("finished")).expect("lists").flatten();
    let finished: Vec<_> = finished.map(|file| format!("finished/{}", file.file_name().display())).collect();
    for name in finished.iter().map(String::as_str).chain([
        "birth.json",
        "members.json",
        "history.jsonl",
        "decisions.jsonl",
    ]) {
        let text = shifted(&read(name), ms).replace("127.0.0.1:9\"", &format!("127.0.0.1:{port}\""));
        fs::remove_file(state.join(name))
            .and_then(|()| fs::write(state.join(shifted(name, ms)), text))
            .expect("rewritten");
    }
    let decisions = read("decisions.jsonl").lines().filter(|line| !line.is_empty()).count();

    let node = Node::start_with(folder.path(), "n1", free_port(), &key, &[]);
    assert_eq!((own(&node).speed, own(&node).lstay), (12_345, true));
    let ask = |request| node.client().call(&request).expect("root may");
    let Response::History { migrations } = ask(Request::History { since_secs: None }) else {
        panic!("no history")
    };
    assert_eq!(migrations.iter().map(|one| one.to.as_str()).collect::<Vec<_>>(), ["n2", "n1"]);
    let Response::Jobs { jobs, .. } =
        ask(Request::Jobs { since_secs: None, all: true, job: None, last: 100 })
    else {
        panic!("no jobs")
    };
    let jobs: Vec<_> = jobs.iter().map(|job| (job.job.as_str(), job.status, job.migrations)).collect();
    assert_eq!(jobs, [("failed", Some(3), 0), ("moved", Some(124), 2)]);
    let mut told = 0;
    let count = |_: &Response| {
        told += 1;
        true
    };
    node.client().stream(&Request::Decisions { since_secs: None }, count).expect("told");
    assert!(decisions > 0 && told >= decisions, "{told} of {decisions}");
    let _other = Node::start(folder.path(), "n2", port, &key, None);
    node.wait_for("up", &["n1", "n2"]);
    let complaints = ["WARN migd::jobs::registry", "is not readable", "could not be saved"];
    assert!(!complaints.iter().any(|complaint| node.log().contains(complaint)), "{}", node.log());
}
