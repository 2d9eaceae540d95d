//! Tests jobs whose processes talk to each other through the loopback device, watch files and each other, and change their
//! own settings.

use crate::steps::{self, WAIT, expect_at, move_at};
use systest::lab::wait_until;
use systest::skip;

/// A server and its clients: made at home and on a host, over IPv4 and IPv6, with connections that are open all the while,
/// and with datagrams that wait.
const SERVERS: &str = include_str!("../../../programs/sockets/loopback/servers.py");

#[test]
fn servers_and_clients_of_a_job_go_along() {
    let lab = still_lab!(3);
    lab.put("jobs/servers.py", format!("{WAIT}{SERVERS}"));
    let running = lab.start_job("away", "cd /srv/jobs && mosrun -J away python3 servers.py; echo status $?");
    move_at(&lab, "first", "node1", "node2");
    move_at(&lab, "second", "node2", "home");
    move_at(&lab, "third", "node1", "node2");
    move_at(&lab, "fourth", "node2", "node3");
    expect_at(&lab, "fifth", "node3");
    // Its ports are taken at home, and it serves a client there.
    let outsider = "import socket; port = int(open('/srv/jobs/port').read())\n\
                    try: socket.create_server(('127.0.0.1', port)); print('made')\n\
                    except OSError: print('taken')\n\
                    one = socket.create_connection(('127.0.0.1', port)); one.sendall(b'outsider'); print(one.recv(100))";
    let asked = lab.sh("node1", &format!("python3 -c \"{outsider}\"")).ok();
    assert_eq!(asked, "taken\nb'OUTSIDER'\n");
    steps::pass_at(&lab, "fifth", "node3");
    let words = ["SECOND", "THIRD", "FOURTH"].map(|word| [word; 4].join(" ") + "\n").concat();
    let wanted = format!(
        "refused\nAddress already in use\n{words}b'datagram' 1\nb'last words' b''\n8 {{b'early'}}\nstatus 0\n"
    );
    assert_eq!(running.end().ok(), wanted);
}

/// `tail -F` goes on with its inotify(7), which stays at home. It hears of what is written at home and by a job elsewhere,
/// and of a file that is there only later.
#[test]
fn watched_files_are_watched_from_away() {
    let lab = still_lab!(3);
    lab.put("jobs/log", b"zero\n");
    let tail = lab.start("node1", "cd /srv/jobs; mosrun -J tail tail -n +1 -F log other 2>err | cat >heard");
    let pid = lab.await_job("node1", "tail");
    // tail watches the folder and the file after it has looked at them.
    lab.until("node1", &format!("[ $(cat /proc/{pid}/fdinfo/* | grep -c ^inotify) -ge 2 ]"));
    let tell = |word: &str, script: &str| {
        lab.sh("node1", &format!("cd /srv/jobs; {script}")).ok();
        lab.await_text("jobs/heard", word);
    };
    lab.migrate("tail", "node2");
    tell("home", "echo home >>log");
    tell("away", "mosrun -r node3 sh -c 'echo away >>log'");
    tell("new", "echo new >other");
    tell("more", "echo more >>other");
    assert_eq!(lab.place("tail"), "node2");
    lab.migrate("tail", "home");
    tell("end", "echo end >>log");
    lab.sh("node1", &format!("kill {pid}")).ok();
    tail.end();
    let heard = lab.sh("node1", "cat /srv/jobs/heard").ok();
    let lines: Vec<&str> =
        heard.lines().filter(|line| !line.is_empty() && !line.starts_with("==>")).collect();
    assert_eq!(lines, ["zero", "home", "away", "new", "more", "end"], "{heard}");
}

/// Pidfds of children that were made at home and away, of one that has ended, and one that an epoll watches.
const PIDFDS: &str = include_str!("../../../programs/sockets/loopback/pidfds.py");

#[test]
fn pidfds_are_made_and_go_along() {
    let lab = still_lab!(3);
    lab.put("jobs/pidfds.py", format!("{WAIT}{PIDFDS}"));
    let running = lab.start_job("away", "cd /srv/jobs && mosrun -J away python3 pidfds.py; echo status $?");
    move_at(&lab, "first", "node1", "node2");
    move_at(&lab, "second", "node2", "node3");
    move_at(&lab, "third", "node3", "home");
    assert_eq!(running.end().ok(), "[] [True] 15\n-9\ngone\nstatus 0\n");
}

/// Test suites find a free port by binding a socket and closing it.
const FREE_PORTS: &str = include_str!("../../../programs/sockets/loopback/free_ports.py");

#[test]
fn the_address_of_a_closed_socket_is_free_for_the_job_and_for_others() {
    let lab = still_lab!(3);
    let running = steps::start(&lab, FREE_PORTS);
    steps::tour(&lab, &["node2"]);
    expect_at(&lab, "closed", "node2");
    let is_free = |family: &str, at: &str| {
        lab.sh("node1", &format!("python3 -c 'from socket import *; socket({family}).bind({at})'")).status
            == 0
    };
    for (family, at) in [("", r#"("", 7001)"#), ("", r#"("", 7003)"#), ("AF_UNIX", r#""\0only-one""#)] {
        wait_until(at, || is_free(family, at));
    }
    assert!(!is_free("", r#"("", 7002)"#));
    move_at(&lab, "closed", "node2", "home");
    running.end().ok();
}

const BINDS: &str = r#"
wait("0")
while not os.path.exists("end"):
    with socket.socket() as one: one.bind(("127.0.0.1", 0))
"#;

#[test]
fn a_freeze_lets_no_bind_fail() {
    let lab = still_lab!(3);
    let running = steps::start(&lab, BINDS);
    steps::tour(&lab, &["node2"]);
    // Each signal from home freezes the guest for a moment.
    let pid = lab.await_job("node1", "away");
    lab.sh(
        "node1",
        &format!("for n in $(seq 100); do kill -WINCH {pid}; sleep 0.01; done; touch /srv/jobs/end"),
    )
    .ok();
    running.end().ok();
}

/// Each of the two has a target that the other lacks.
const SHARED_EPOLL: &str = include_str!("../../../programs/sockets/loopback/shared_epoll.py");

#[test]
fn an_epoll_that_a_child_has_inherited_stays_one() {
    let lab = still_lab!(3);
    steps::toured(&lab, SHARED_EPOLL, &["node2", "node3", "node1", "node2"]);
}

const POOL: &str = r#"
import asyncio, concurrent.futures
async def main():
    with concurrent.futures.ProcessPoolExecutor(2) as pool:
        for step in range(3):
            wait(str(step))
            assert await asyncio.get_running_loop().run_in_executor(pool, abs, -step) == step
asyncio.run(main())
"#;

#[test]
fn an_event_loop_moves_with_the_workers_that_it_has_forked_away() {
    let lab = still_lab!(3);
    steps::toured(&lab, POOL, &["node2", "node1", "node3"]);
}

/// Listens as Go does since version 1.24.
const MULTIPATH: &str = include_str!("../../../programs/sockets/loopback/multipath.py");

#[test]
fn a_listener_of_multipath_tcp_begins_away() {
    if linux::socket::make(libc::AF_INET, libc::SOCK_STREAM, libc::IPPROTO_MPTCP).is_err() {
        return skip("this kernel has no multipath TCP");
    }
    let lab = still_lab!(3);
    assert_eq!(steps::toured(&lab, MULTIPATH, &["node2", "node3", "node1", "node2"]), "123 23 3\n");
}

/// Each grandchild counts the signals that it gets at the end of its parent. Real-time signals do not merge.
const DEATH_SIGNALS: &str = include_str!("../../../programs/sockets/loopback/death_signals.py");

#[test]
fn a_signal_at_the_end_of_a_parent_is_asked_for_away_and_comes_once() {
    let lab = still_lab!(3);
    let running = steps::start(&lab, DEATH_SIGNALS);
    let mut at = "node1";
    for (step, to) in ["node2", "node3", "node1", "node2"].into_iter().enumerate() {
        steps::expect_at(&lab, &step.to_string(), at);
        if to == "node3" {
            // A way home that is taken back must leave no such setting in the deputies.
            lab.sh("node1", "migrate --dry-run job:away home").ok();
        }
        lab.migrate("away", to);
        steps::go_on(&lab, &step.to_string());
        at = to;
    }
    assert_eq!(running.end().ok(), "1\n".repeat(4));
}

const LAST_WORDS: &str = r#"
server = socket.create_server(("127.0.0.1", 0))
near = socket.create_connection(server.getsockname()); far = server.accept()[0]
far.send(b"bye"); near.shutdown(socket.SHUT_WR); far.recv(1); far.close()
one, other = socket.socketpair(type=socket.SOCK_DGRAM); other.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1); one.send(b"signed")
for step in "0123": wait(step)
text, [(_, _, sender)], _, _ = other.recvmsg(9, 64)
print(near.recv(9), near.recv(9), text, list(memoryview(sender).cast("i"))[1:] == [os.getuid(), os.getgid()])
"#;

#[test]
fn an_ended_connection_and_a_message_with_its_sender_come_home_twice() {
    let lab = still_lab!(3);
    assert_eq!(
        steps::toured(&lab, LAST_WORDS, &["node2", "node1", "node3", "node1"]),
        "b'bye' b'' b'signed' True\n"
    );
}
