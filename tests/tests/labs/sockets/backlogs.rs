//! Tests jobs whose servers are behind with accepting their clients.

use crate::steps::{await_step, go_on, pass_at, start, tour, toured};

/// Clients in every state at listeners of every kind. `check` accepts them.
const CLIENTS: &str = include_str!("../../../programs/sockets/backlogs/clients.py");

const BUSY: &str = include_str!("../../../programs/sockets/backlogs/busy.py");

#[test]
fn a_busy_server_comes_home_with_the_clients_that_it_has_not_accepted() {
    let lab = still_lab!(3);
    let running = start(&lab, &format!("{CLIENTS}{BUSY}"));
    tour(&lab, &["node2"]);
    let is_refused = || lab.sh("node1", "migrate job:away node3").stderr.contains("accepted");
    await_step(&lab, "rehearsed");
    lab.sh("node1", "migrate --dry-run job:away home").ok();
    assert!(is_refused(), "only home takes data that nobody has accepted");
    go_on(&lab, "rehearsed");
    pass_at(&lab, "full", "node2");
    await_step(&lab, "deferred");
    systest::lab::wait_until("a refusal for the silent client", is_refused);
    go_on(&lab, "deferred");
    running.end().ok();
}

const CLOSED: &str = r#"
def answered():
    with listener(AF_INET, ("127.0.0.1", 0)) as server:
        one = socket.create_connection(server.getsockname())
        with server.accept()[0] as end: return one, LARGE[:end.send(LARGE, socket.MSG_DONTWAIT)]
all = []
for step in "012": all.append(answered()); wait(step)
for one, sent in all: assert read(one, 1 << 30) == sent and len(sent) > 1 << 20
"#;

#[test]
fn a_client_takes_along_the_long_answer_of_a_server_that_has_closed() {
    let lab = still_lab!(3);
    toured(&lab, &format!("{CLIENTS}{CLOSED}"), &["node2", "node3", "node1"]);
}
