//! Troubles that keep nodes from being one cluster. Both sides say so.

use super::{Node, await_some, folder_and_key, free_port};
use checkpoint::image::codec;
use cluster_key::{ClusterKey, server_name};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

#[test]
fn two_nodes_of_one_name_are_told() {
    let (folder, key) = folder_and_key();
    let (here, there) = (folder.path().join("here"), folder.path().join("there"));
    let port = free_port();
    let one = Node::start(&here, "debian", port, &key, None);
    let two = Node::start(&there, "debian", free_port(), &key, Some(port));
    for node in [&one, &two] {
        let found = await_some("the other one", || node.doctor("names").pop());
        assert!([one.port, two.port].iter().all(|port| found.contains(&port.to_string())), "{found}");
        assert!(node.snapshot().remarks.iter().any(|remark| remark.contains("one name")));
    }
}

#[test]
fn the_wait_for_a_move_of_another_home_ends_when_that_goes_down() {
    let (folder, key) = folder_and_key();
    let one = Node::start(folder.path(), "n1", free_port(), &key, None);
    let two = Node::start(folder.path(), "n2", free_port(), &key, Some(one.port));
    one.wait_for("up", &["n1", "n2"]);
    two.signal(nix::sys::signal::Signal::SIGSTOP);
    // Its threads answer until one of them has taken the signal.
    let pid = nix::unistd::Pid::from_raw(two.daemon.id() as i32);
    nix::sys::wait::waitpid(pid, Some(nix::sys::wait::WaitPidFlag::WUNTRACED)).expect("it stops");
    let pin = api::Request::Pin { what: "1".into(), node: Some("n1".into()) };
    let answer = format!("{:?}", one.client().call(&pin.at("n2")));
    assert!(answer.contains("NodeDown"), "{answer}");
}

/// Dials a daemon as a node with this version of the protocol and this time on its clock. Returns the daemon's answer.
fn dial(node: &Node, key: &Path, version: u32, clock_ms: u64) -> Vec<u8> {
    let mut stream = TcpStream::connect(("127.0.0.1", node.port)).expect("connects");
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("set");
    let mut preamble = b"migd/1\0\0".to_vec();
    preamble.extend(clock_ms.to_le_bytes());
    preamble.extend([0; 8]);
    stream.write_all(&preamble).expect("written");
    let config = ClusterKey::load(key).and_then(|key| key.client_config()).expect("a member's");
    let connection = rustls::ClientConnection::new(config, server_name()).expect("client");
    let mut stream = rustls::StreamOwned::new(connection, stream);
    // The first message is the hello of the daemon that dials.
    let body = codec::encode(&(0_u32, version, "n7", "127.0.0.1:7")).expect("encodes");
    let mut frame = b"mgP1".to_vec();
    frame.extend((body.len() as u32).to_le_bytes());
    frame.extend(crc32c::crc32c(&body).to_le_bytes());
    frame.extend(body);
    stream.write_all(&frame).expect("written");
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    answer
}

#[test]
fn another_version_and_another_time_are_told() {
    let (folder, key) = folder_and_key();
    let node = Node::start(folder.path(), "n1", free_port(), &key, None);
    node.client();
    let an_hour_ago = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_millis() as u64 - 3_600_000;
    let answer = dial(&node, &key, 99, an_hour_ago);
    assert!(String::from_utf8_lossy(&answer).contains("we speak 99"), "the one who dialled hears why");
    let found = node.doctor("version of others");
    assert!(found.iter().any(|found| found.contains("n7 speaks version 99")), "{found:?}");
    let start = api::JobSpec { start_on: Some("n7".into()), ..Default::default() };
    let refused =
        node.client().call(&api::Request::Register(Box::new(start))).expect_err("no job goes there");
    assert_eq!(refused.kind, api::ErrorKind::Refused);
    assert!(
        refused.why.contains("n7 has another version") && refused.next.contains("same version"),
        "{refused:?}"
    );
    let found = node.doctor("clocks");
    assert!(found.iter().any(|found| found.contains("s behind ours")), "{found:?}");
}

#[test]
fn a_clock_that_has_gone_back_shuts_nobody_out() {
    let (folder, key) = folder_and_key();
    let one = Node::start(folder.path(), "n1", free_port(), &key, None);
    let (port, state) = (free_port(), folder.path().join("n2/state"));
    let ahead = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_millis() as u64 + 3_600_000;
    std::fs::create_dir_all(&state).expect("a folder");
    std::fs::write(state.join("birth.json"), ahead.to_string()).expect("written");
    let two = Node::start(folder.path(), "n2", port, &key, Some(one.port));
    one.wait_for("up", &["n1", "n2"]);
    drop(two);
    one.wait_for("down", &["n2"]);
    // Nothing tells the node that its last start was an hour ahead.
    std::fs::remove_file(state.join("birth.json")).expect("removed");
    let two = Node::start(folder.path(), "n2", port, &key, Some(one.port));
    for node in [&one, &two] {
        node.wait_for("up", &["n1", "n2"]);
        let lines = node.log().lines().count();
        assert!(lines < 100, "{lines} lines: {}", &node.log()[..2000]);
    }
}
