//! Tests jobs that are clients of other machines, and of programs at home.

use crate::steps::{await_step, children, expect_at, go_on, move_at, pass_at, start, tour};
use std::fs;
use systest::lab::{Lab, Running, wait_for, wait_until};
use systest::setting;
use systest::skip;

/// Starts the servers of `servers.py` on a node, and makes node1 ask them for names. Returns the address by which node1 reaches them.
fn serve(lab: &Lab, node: &str) -> (Running, String) {
    let address = lab.sh("node1", &format!("getent hosts {node} | cut -d' ' -f1")).ok();
    let address = if node == "node1" { "127.0.0.1" } else { address.trim() };
    fs::write(lab.srv(node, "servers.py"), include_str!("../../../programs/sockets/clients/servers.py"))
        .expect("written");
    lab.put("jobs/client.py", include_str!("../../../programs/sockets/clients/client.py"));
    let servers = lab.start(node, &format!("exec python3 /srv/servers.py {address}"));
    let names =
        format!("cd /srv; umask 22; echo nameserver {address} >names; mount --bind names /etc/resolv.conf");
    lab.sh("node1", &names).ok();
    wait_until("the servers", || lab.srv(node, "serves").exists());
    (servers, address.into())
}

/// Starts a program that has `client`.
fn start_client(lab: &Lab, address: &str, program: &str) -> Running {
    start(lab, &format!("sys.argv.append('{address}'); import client\n{program}"))
}

const COMPARES: &str = r#"
def everything(): return client.everything(), socket.getaddrinfo("some.test", 80)
wanted = everything(); wait("0")
got = everything(); wait("end")
print([pair for pair in zip(wanted[0], got[0]) if pair[0] != pair[1]], got == wanted)
"#;

#[test]
fn a_client_sees_the_same_away_as_at_home() {
    for node in ["node3", "node1"] {
        let lab = still_lab!(3);
        let (_servers, address) = serve(&lab, node);
        let running = start_client(&lab, &address, COMPARES);
        tour(&lab, &["node2"]);
        pass_at(&lab, "end", "node2");
        assert_eq!(running.end().ok(), "[] True\n", "with servers on {node}");
    }
}

/// Threads check each byte of connections that they hold, and that they make anew. The server counts the new ones.
const TALKS: &str = include_str!("../../../programs/sockets/clients/talks.py");

/// Waits until all threads of [`TALKS`] have checked further messages, and fails with their error.
fn hear_talks(lab: &Lab, mut running: Running) -> Running {
    let count = |name| lab.length(&format!("jobs/{name}"));
    let counts = || ["holds", "connects", "asks"].map(count);
    let before = counts();
    let has_gone_on = || counts().iter().zip(before).all(|(now, before)| *now > before + 1);
    wait_until("further messages", || has_gone_on() || !running.runs());
    assert!(running.runs(), "{:?}", running.end());
    running
}

/// `STORM_MOVES=N` makes N moves.
#[test]
fn no_move_loses_a_byte_or_repeats_a_connection() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let mut running = start_client(&lab, &address, TALKS);
    await_step(&lab, "0");
    go_on(&lab, "0");
    let moves = setting("STORM_MOVES", 12);
    for node in ["node2", "node3", "node1", "node3"].into_iter().cycle().take(moves) {
        lab.migrate("away", node);
        running = hear_talks(&lab, running);
        expect_at(&lab, "0", node);
    }
    go_on(&lab, "talks");
    running.end().ok();
}

#[test]
fn connections_outlast_a_cut_and_end_with_a_lost_host() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let running = start_client(&lab, &address, TALKS);
    tour(&lab, &["node2"]);
    let running = hear_talks(&lab, running);
    lab.verb("partition", &["node2"]).ok();
    wait_for("home to tell of the cut", || (lab.job("node1", "away")?["state"] == "cut off").then_some(()));
    lab.verb("heal", &[]).ok();
    let running = hear_talks(&lab, running);
    lab.verb("kill", &["node2"]).ok();
    assert_eq!(running.end().status, 121);
    wait_until("no connection", || owners_of_connections(&lab).is_empty());
}

/// The user of each open connection from node1 to the echo server.
fn owners_of_connections(lab: &Lab) -> String {
    lab.sh("node1", r#"awk '$3 ~ /:1B59$/ && $4 == "01" { print $8 }' /proc/net/tcp"#).ok()
}

/// Has a second descriptor of a socket, or has it in an epoll, before it connects it.
const ENTANGLED: &str = include_str!("../../../programs/sockets/clients/entangled.py");

#[test]
fn a_socket_with_other_uses_is_connected_away() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let running = start_client(&lab, &address, ENTANGLED);
    tour(&lab, &["node2", "node3"]);
    pass_at(&lab, "end", "node3");
    assert_eq!(running.end().ok(), "True 0\nTrue 1\n");
}

/// Binds sockets before it connects them, as `dig` does. The first one is bound at home. A port is free as soon as it is closed.
const BINDS: &str = include_str!("../../../programs/sockets/clients/binds.py");

#[test]
fn a_socket_that_is_bound_is_connected_away_and_keeps_its_port() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let running = start_client(&lab, &address, BINDS);
    tour(&lab, &["node2"]);
    pass_at(&lab, "end", "node2");
    assert_eq!(running.end().ok(), format!("True True 0 {}\n", libc::EADDRINUSE).repeat(4));
}

/// Its sockets are made on a host. One comes home unconnected, and home makes the others.
const KEPT_IN: &str = r#"
def tries(one): print(one.connect_ex((sys.argv[1], 7001)), flush=True)
wait("0"); bound = socket.socket(); bound.bind(("", 0)); saved = socket.socket()
tries(socket.socket()); tries(bound); wait("1")
tries(socket.socket()); bound = socket.socket(); bound.bind(("", 0)); tries(bound); wait("2"); tries(saved)
"#;

#[test]
fn a_firewall_knows_the_user_of_each_socket() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let rule = format!("meta skuid {} tcp dport 7001 reject with tcp reset", lab.user());
    let rules = format!(
        "add table ip t; add chain ip t out {{ type filter hook output priority 0; }}; add rule ip t out {rule}"
    );
    if lab.sh("node1", &format!("nft '{rules}'")).status != 0 {
        return skip("needs nftables");
    }
    let running = start(&lab, &format!("sys.argv.append('{address}'){KEPT_IN}"));
    for (step, at, to) in [("0", "node1", "node2"), ("1", "node2", "node3"), ("2", "node3", "home")] {
        move_at(&lab, step, at, to);
    }
    assert_eq!(running.end().ok(), format!("{}\n", libc::ECONNREFUSED).repeat(5));
}

#[test]
fn a_connection_is_its_users_is_in_no_checkpoint_and_ends_with_its_job() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let program = "wait('0'); all = [socket.create_connection(client.ECHO) for _ in 'ab']; wait('1'); all.pop().close(); wait('2')";
    let running = start_client(&lab, &address, program);
    let user = lab.sh("node1", &format!("id -u {}", lab.user())).ok();
    tour(&lab, &["node2", "node3"]);
    expect_at(&lab, "2", "node3");
    let refused = lab.sh("node1", "mosctl checkpoint job:away --to /srv/jobs/saved");
    assert!(refused.status != 0 && refused.stderr.contains("has a connection"), "{refused:?}");
    wait_until("one connection", || owners_of_connections(&lab) == user);
    lab.sh("node1", "mosctl kill job:away").ok();
    running.end();
    wait_until("no connection", || owners_of_connections(&lab).is_empty());
}

const SIGNALLED: &str = r#"
import signal
one = socket.create_connection(client.ECHO); signal.signal(signal.SIGALRM, lambda *_: None)
def calls(): one.setsockopt(6, socket.TCP_NODELAY, 1); one.getsockopt(6, socket.TCP_NODELAY); one.getsockname(); one.getpeername()
wait("0"); calls(); signal.setitimer(signal.ITIMER_REAL, 0.0003, 0.0003)
for _ in range(500): calls()
signal.setitimer(signal.ITIMER_REAL, 0); wait("end")
"#;

#[test]
fn no_signal_ends_a_question_about_a_socket() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let running = start_client(&lab, &address, SIGNALLED);
    tour(&lab, &["node2"]);
    go_on(&lab, "end");
    running.end().ok();
}

/// The server's queue is full, until the file `go` is there.
const LATE_SERVER: &str = "import os, socket, time
server = socket.create_server(('', 7100), backlog=0); first = socket.create_connection(('localhost', 7100)); open('/srv/full', 'w')
while not os.path.exists('/srv/go'): time.sleep(0.01)
server.listen(9)
for _ in range(3): server.accept()[0].send(b'in')";
const WAITS_TO_CONNECT: &str = r#"
import select
wait("0"); early = socket.socket(); early.setblocking(False); early.connect_ex((client.HOST, 7100)); open("connects", "w")
late = socket.create_connection((client.HOST, 7100)); select.select([early], [], []); print(early.recv(9), late.recv(9))
"#;

#[test]
fn a_job_moves_while_it_waits_for_a_connection() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let _server = lab.start("node3", &format!("exec python3 -c \"{LATE_SERVER}\""));
    wait_until("a full queue", || lab.srv("node3", "full").exists());
    let running = start_client(&lab, &address, WAITS_TO_CONNECT);
    tour(&lab, &["node2"]);
    await_step(&lab, "connects");
    lab.migrate_along("away", ["node3", "home", "node2"]);
    fs::write(lab.srv("node3", "go"), "").expect("written");
    assert_eq!(running.end().ok(), "b'in' b'in'\n");
}

/// Servers of root's tell each client its user, and whether its process is one of the job's. Only root may enter `closed`.
const UNIX_SERVERS: &str = include_str!("../../../programs/sockets/clients/unix_servers.py");
const UNIX_CLIENT: &str = include_str!("../../../programs/sockets/clients/unix_client.py");

#[test]
fn a_server_at_home_takes_a_client_of_its_unix_socket_for_what_it_is() {
    let lab = still_lab!(3);
    lab.put("servers.py", UNIX_SERVERS);
    let _servers = lab.start("node1", "exec python3 /srv/servers.py");
    lab.await_file("serves");
    let running = start(&lab, UNIX_CLIENT);
    for (step, at, to) in
        [("0", "node1", "node2"), ("1", "node1", "node2"), ("2", "node2", "home"), ("3", "node1", "node3")]
    {
        move_at(&lab, step, at, to);
    }
    pass_at(&lab, "away", "node3");
    assert_eq!(running.end().ok(), "True True ECONNREFUSED EPROTOTYPE EACCES\nTrue\nEACCES\n");
    assert_eq!(lab.read("logged"), "line;line;");
}

#[test]
fn a_client_that_starts_a_job_comes_home_for_that() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let inner = "echo $$ >pids; until [ -e end.on ]; do sleep 0.1; done";
    let running =
        start_client(&lab, &address, &format!("wait('0'); os.system(\"mosrun -J inner sh -c '{inner}'\")"));
    tour(&lab, &["node2"]);
    // The shell was born away, so its children may have lower PIDs.
    let shell = children(&lab, 1)[0];
    assert!(lab.processes("node1").iter().any(|one| one["pid"] == shell && one["job"] == "inner"));
    go_on(&lab, "end");
    running.end().ok();
}

/// Programs that nobody here has written fetch a file by a name that they have to look up.
const REAL: &str = r#"
import shutil, subprocess
url = "http://some.test:8000/file"
commands = [["curl", "-s", url], ["wget", "-qO-", url], ["node", "-e", f"http.get('{url}', got => got.pipe(process.stdout))"],
            ["perl", "-MHTTP::Tiny", "-e", f"print HTTP::Tiny->new->get('{url}')->{{content}}"]]
def fetch(): return [subprocess.run(one, stdout=-1, env={}, check=True).stdout for one in commands if shutil.which(one[0])]
wanted = fetch(); wait("0"); got = fetch(); wait("end")
print(got == wanted, {len(one) for one in got})
"#;

#[test]
fn real_clients_stay_away() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let _web = lab.start(
        "node3",
        "cd /srv; head -c 5000000 /dev/urandom >file; exec python3 -m http.server 2>/dev/null",
    );
    lab.until("node3", "cat /proc/net/tcp* | grep ':1F40 '");
    let running = start_client(&lab, &address, REAL);
    tour(&lab, &["node2"]);
    pass_at(&lab, "end", "node2");
    assert_eq!(running.end().ok(), "True {5000000}\n");
}

#[test]
fn the_balancer_moves_clients_unless_they_talk_all_the_time() {
    let lab = lab!(2, "--cpus-per-node", "0.2");
    lab.sh("node1", "mkdir -m 777 /srv/jobs").ok();
    let (_servers, address) = serve(&lab, "node2");
    let _busy = lab.start("node1", "while :; do :; done");
    let talk = |work| {
        format!(
            "one = socket.create_connection(('{address}', 7001))\nwhile True: sum(range({work})); one.send(b'.'); one.recv(1)"
        )
    };
    let is_away = || lab.job("node1", "away").is_some_and(|job| job["node"] == "node2");
    let is_refused = || lab.log("node1").contains("talks to other programs by TCP all the time");
    for (work, is_decided) in [(3_000_000, &is_away as &dyn Fn() -> bool), (10_000, &is_refused)] {
        let running = start(&lab, &talk(work));
        wait_until("a decision", is_decided);
        lab.sh("node1", "mosctl kill job:away").ok();
        running.end();
        wait_until("its end", || lab.processes("node1").is_empty());
    }
}

#[test]
fn a_datagram_to_nobody_at_home_is_refused_at_once_until_somebody_comes() {
    let lab = still_lab!(3);
    let running = start(
        &lab,
        &format!("import errno\n{}", include_str!("../../../programs/sockets/clients/vacant.py")),
    );
    tour(&lab, &["node2", "node3"]);
    pass_at(&lab, "2", "node3");
    let echo = "import socket; one = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); one.bind(('::', 7300)); open('/srv/jobs/serves', 'w')\n\
                while True: one.sendto(*one.recvfrom(9))";
    let _echo = lab.start("node1", &format!("exec python3 -c \"{echo}\""));
    move_at(&lab, "3", "node3", "node2");
    pass_at(&lab, "end", "node2");
    running.end().ok();
}
