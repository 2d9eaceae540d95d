//! Tests jobs that serve others from away, through mirrors of their sockets.

use crate::steps::{as_user, await_step, expect_at, go_on, move_at, pass_at, start, tour};
use systest::lab::{Lab, Running};

macro_rules! programs {
    ($($name:literal),*) => {
        [$((concat!("jobs/", $name, ".py"), include_str!(concat!("../../../programs/sockets/servers/", $name, ".py")))),*]
    };
}

/// Starts a program at home, and another one as the job `away`. Both get these arguments.
fn start_pair(lab: &Lab, [other, job]: [&str; 2], arguments: &str) -> [Running; 2] {
    programs!("common", "states", "peers", "calls", "callers")
        .into_iter()
        .for_each(|(name, text)| lab.put(name, text));
    let run = |prefix: &str, name| {
        format!("cd /srv/jobs && exec {} {prefix} /usr/bin/python3 -B {name}.py {arguments}", as_user(lab))
    };
    let other = lab.start("node1", &run("", other));
    lab.until("node1", "[ -e /srv/jobs/serves ] || ! pgrep -f '[c]allers.py'");
    [other, lab.start_job("away", &run("mosrun -J away", job))]
}

fn own_address(lab: &Lab) -> String {
    lab.sh("node1", "hostname -I | cut -d' ' -f1").ok().trim().into()
}

/// `first`: the node on which the connections are accepted.
fn connections_keep_their_states(lab: &Lab, name: &str, first: &str) {
    let nodes = ["node3", "node2", "node1", "node2 --stop", "node1", "node3"];
    let [peers, job] = start_pair(lab, ["peers", "states"], &format!("{name} {}", nodes.len()));
    move_at(lab, "first", "node1", first);
    let mut at = first;
    for (step, to) in nodes.into_iter().enumerate() {
        let step = step.to_string();
        await_step(lab, &step);
        // This is a move that fails at its last step.
        lab.migrate("away", &format!("{to} --dry-run"));
        move_at(lab, &step, at, to);
        at = to.split(' ').next().unwrap_or(to);
    }
    pass_at(lab, "last", at);
    pass_at(lab, "end", at);
    job.end().ok();
    lab.put("jobs/ended", "");
    peers.end().ok();
}

#[test]
fn connections_of_ipv4_keep_their_states() {
    let lab = still_lab!(3);
    connections_keep_their_states(&lab, &own_address(&lab), "node2");
}

#[test]
fn connections_of_ipv6_keep_their_states() {
    let lab = still_lab!(3);
    lab.sh("node1", "ip address add fd00:77::1/64 dev eth0 nodad").ok();
    connections_keep_their_states(&lab, "fd00:77::1", "node2");
}

#[test]
fn connections_that_were_accepted_at_home_keep_their_states() {
    connections_keep_their_states(&still_lab!(3), "127.0.0.1", "node1");
}

#[test]
fn unix_streams_keep_their_states() {
    for (name, first) in [("/srv/jobs/door", "node2"), ("@door", "node1")] {
        connections_keep_their_states(&still_lab!(3), name, first);
    }
}

#[test]
fn a_server_sees_the_same_away_as_at_home() {
    let lab = still_lab!(3);
    let [_callers, job] = start_pair(&lab, ["callers", "calls"], &format!("{} 1", own_address(&lab)));
    tour(&lab, &["node2"]);
    pass_at(&lab, "end", "node2");
    assert_eq!(job.end().ok(), "[]\n");
}

/// The listener has a client of its own job behind a bell when a call needs home.
const MIXED: &str = r#"
import ctypes, select
wait("0"); listener = socket.socket(FAMILY); listener.bind(ADDRESS); listener.listen(); wait("listens")
select.select([listener], [], []); own = socket.socket(FAMILY); own.connect(ADDRESS); own.send(b"own")
ctypes.CDLL(None).unshare(0)
wait("home"); print(sorted(listener.accept()[0].recv(9) for _ in "ab"), select.select([listener], [], [], 0)[0])
"#;

#[test]
fn a_job_comes_home_with_clients_of_its_own_and_of_others_in_one_queue() {
    for address in [
        "FAMILY, ADDRESS = socket.AF_INET, ('127.0.0.1', 7300)",
        "FAMILY, ADDRESS = socket.AF_UNIX, '/srv/jobs/door'",
    ] {
        let lab = still_lab!(2);
        let job = start(&lab, &format!("{address}{MIXED}"));
        tour(&lab, &["node2"]);
        expect_at(&lab, "listens", "node2");
        let call = format!(
            "import socket; {address}; one = socket.socket(FAMILY); one.connect(ADDRESS); one.send(b'other')"
        );
        lab.sh("node1", &format!("python3 -c \"{call}\"")).ok();
        go_on(&lab, "listens");
        pass_at(&lab, "home", "node1");
        assert_eq!(job.end().ok(), "[b'other', b'own'] []\n");
    }
}

/// The peer replaces a file and says so. The job writes one and says so.
const IN_ORDER: &str = r#"
listener = socket.create_server(("127.0.0.1", 7300)); wait("0"); one = listener.accept()[0]
while count := one.recv(9):
    assert open("theirs", "rb").read() == count
    with open("ours", "ab") as file: file.write(count); file.flush(); one.send(count)
wait("end")
"#;

const TELLS_OF_FILES: &str = "import os, socket
one, all = socket.create_connection(('127.0.0.1', 7300)), b''
for count in (b'%d' % count for count in range(300)):
    with open('new', 'wb') as file: file.write(count)
    os.rename('new', 'theirs'); one.send(count); all += one.recv(9)
    assert open('ours', 'rb').read() == all";

#[test]
fn a_message_overtakes_no_change_of_a_file() {
    let lab = still_lab!(2);
    let job = start(&lab, IN_ORDER);
    tour(&lab, &["node2"]);
    lab.sh("node1", &format!("cd /srv/jobs; umask 0; python3 -c \"{TELLS_OF_FILES}\"")).ok();
    pass_at(&lab, "end", "node2");
    job.end().ok();
}
