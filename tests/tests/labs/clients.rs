//! Tests jobs that are clients of other machines, and of programs at home.

use crate::steps::{await_step, children, expect_at, go_on, start, tour};
use std::fs;
use systest::lab::{Lab, Running, wait_for};

/// Starts the servers of `servers.py` on a node, and makes node1 ask them for names. Returns the address by which node1 reaches them.
fn serve(lab: &Lab, node: &str) -> (Running, String) {
    let address = lab.sh("node1", &format!("getent hosts {node} | cut -d' ' -f1")).ok();
    let address = if node == "node1" { "127.0.0.1" } else { address.trim() };
    fs::write(lab.srv(node, "servers.py"), include_str!("../../programs/servers.py")).expect("written");
    lab.put("jobs/client.py", include_str!("../../programs/client.py"));
    let servers = lab.start(node, &format!("exec python3 /srv/servers.py {address}"));
    let names =
        format!("cd /srv; umask 22; echo nameserver {address} >names; mount --bind names /etc/resolv.conf");
    lab.sh("node1", &names).ok();
    wait_for("the servers", || lab.srv(node, "serves").exists().then_some(()));
    (servers, address.into())
}

/// Starts a program that has `client`, and that has come home once for a connection before its step `0`.
fn start_client(lab: &Lab, address: &str, program: &str) -> Running {
    let first = "import client; wait('first'); socket.create_connection(client.ECHO).close()";
    let running = start(lab, &format!("sys.argv.append('{address}'); {first}\n{program}"));
    await_step(lab, "first");
    lab.migrate("away", "node2");
    go_on(lab, "first");
    expect_at(lab, "0", "node1");
    running
}

const COMPARES: &str = r#"
def everything(): return client.everything(), socket.getaddrinfo("some.test", 80)
wanted = everything(); wait("0")
got = everything(); wait("end")
print([pair for pair in zip(wanted[0], got[0]) if pair[0] != pair[1]], got == wanted)
"#;

#[test]
fn a_client_sees_the_same_away_as_at_home() {
    require_labs!();
    for node in ["node3", "node1"] {
        let lab = Lab::still(3, &[]);
        let (_servers, address) = serve(&lab, node);
        let running = start_client(&lab, &address, COMPARES);
        tour(&lab, &["node2"]);
        expect_at(&lab, "end", "node2");
        go_on(&lab, "end");
        assert_eq!(running.end().ok(), "[] True\n", "with servers on {node}");
    }
}

/// Threads check each byte of connections that they hold, and that they make anew. The server counts the new ones.
const TALKS: &str = r#"
import hashlib, itertools, random, select, threading
data, made = hashlib.shake_128().digest(2 << 20), 0
def exchange(one, count):
    message, got = data[count % 999:][:[1, 9000, 70000, 700000][count % 4]], b""
    writer = threading.Thread(target=one.sendall if count % 3 else lambda it: os.write(one.fileno(), it), args=[message])
    writer.start()
    ways = [one.recv, lambda most: os.read(one.fileno(), most), lambda most: one.recv(most, socket.MSG_WAITALL)]
    while len(got) < len(message):
        most = min(len(message) - len(got), random.choice([5, 333, 4000, 16401] * 3 + [1 << 20]))
        if count % 5 == 0: select.select([one], [], [])
        if count % 7 == 0: assert message[len(got):].startswith(one.recv(9, socket.MSG_PEEK))
        got += random.choice(ways)(most) or sys.exit("the connection has ended")
    writer.join(); assert got == message, count
def holds(count, one=socket.create_connection(client.ECHO)): exchange(one, count)
def connects(count):
    global made
    with socket.create_connection(client.COUNTS) as one: made += 1; assert int(one.recv(99)) == made
    with socket.create_connection(client.ECHO) as one: exchange(one, count)
def asks(count, old=socket.socket(socket.AF_INET, socket.SOCK_DGRAM)):
    old.sendto(b"%d" % count, client.ECHO); assert old.recvfrom(99) == (b"%d" % count, client.ECHO)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one: one.connect(client.ECHO); one.send(b"%d" % count); assert int(one.recv(99)) == count
def repeat(step):
    for count in itertools.count():
        if os.path.exists("talks.on"): return
        step(count); time.sleep(0.002)
        with open(step.__name__, "a") as file: file.write(".")
threading.excepthook = lambda failed: (threading.__excepthook__(failed), os._exit(1))
asks(0); wait("0")
for step in holds, connects, asks: threading.Thread(target=repeat, args=[step]).start()
"#;

/// Waits until all threads of [`TALKS`] have checked further messages, and fails with their error.
fn hear_talks(lab: &Lab, mut running: Running) -> Running {
    let count = |name| fs::metadata(lab.srv("node1", &format!("jobs/{name}"))).map_or(0, |file| file.len());
    let counts = || ["holds", "connects", "asks"].map(count);
    let before = counts();
    let has_gone_on = || counts().iter().zip(before).all(|(now, before)| *now > before + 1);
    wait_for("further messages", || (has_gone_on() || !running.runs()).then_some(()));
    assert!(running.runs(), "{:?}", running.end());
    running
}

/// `STORM_MOVES=N` makes N moves.
#[test]
fn no_move_loses_a_byte_or_repeats_a_connection() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let mut running = start_client(&lab, &address, TALKS);
    go_on(&lab, "0");
    let moves = std::env::var("STORM_MOVES").ok().and_then(|it| it.parse().ok()).unwrap_or(12);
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
    wait_for("no connection", || owners_of_connections(&lab).is_empty().then_some(()));
}

/// The user of each open connection from node1 to the echo server.
fn owners_of_connections(lab: &Lab) -> String {
    lab.sh("node1", r#"awk '$3 ~ /:1B59$/ && $4 == "01" { print $8 }' /proc/net/tcp"#).ok()
}

/// Home cannot make these sockets anew, as the job would still have the old ones.
const ENTANGLED: &str = r#"
import select
def duplicated(one): return one.dup()
def watched(one): events.register(one, select.EPOLLIN); return one
events = select.epoll()
for step, entangle in enumerate([duplicated, watched]):
    wait(str(step))
    with socket.socket() as one, entangle(one) as other:
        one.connect(client.TELLS)
        print(other.recv(99).decode() == str(one.getsockname()), len(events.poll(9 * (entangle is watched))))
wait("end")
"#;

#[test]
fn a_socket_with_other_uses_is_connected_at_home() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let running = start_client(&lab, &address, ENTANGLED);
    for step in ["0", "1"] {
        expect_at(&lab, step, "node1");
        lab.migrate("away", "node2");
        go_on(&lab, step);
    }
    expect_at(&lab, "end", "node1");
    go_on(&lab, "end");
    assert_eq!(running.end().ok(), "True 0\nTrue 1\n");
}

/// Binds sockets before it connects them, as `dig` does. The first one is bound at home. A port is free as soon as it is closed.
const BINDS: &str = r#"
def bound(kind, port=0): one = socket.socket(type=kind); one.bind(("", port)); return one
def use(one):
    kind, port = one.type, one.getsockname()[1]
    one.connect(client.ECHO); one.send(b"7")
    print(one.recv(9) == b"7", one.getsockname()[1] == port, one.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR), end=" ")
    try: bound(kind, port)
    except OSError as error: print(error.errno)
    one.close()
kinds = socket.SOCK_STREAM, socket.SOCK_DGRAM
brought = [bound(kinds[0])]; wait("0")
for one in brought + [bound(kind) for kind in kinds] + [bound(kinds[1], 7200)]: use(one)
for _ in range(300):
    with bound(kinds[1], 7200) as one: one.connect(client.ECHO); one.send(b"7"); one.recv(9)
wait("end")
"#;

#[test]
fn a_socket_that_is_bound_is_connected_away_and_keeps_its_port() {
    let lab = still_lab!(3);
    let (_servers, address) = serve(&lab, "node3");
    let running = start_client(&lab, &address, BINDS);
    tour(&lab, &["node2"]);
    expect_at(&lab, "end", "node2");
    go_on(&lab, "end");
    assert_eq!(running.end().ok(), format!("True True 0 {}\n", libc::EADDRINUSE).repeat(4));
}

/// Its sockets are made on a host. Some come home unconnected, and home makes the others.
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
        return skips::skip_this("needs nftables");
    }
    let running = start(&lab, &format!("sys.argv.append('{address}'){KEPT_IN}"));
    for (step, at, to) in [("0", "node1", "node2"), ("1", "node1", "node2"), ("2", "node2", "home")] {
        expect_at(&lab, step, at);
        lab.migrate("away", to);
        go_on(&lab, step);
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
    wait_for("one connection", || (owners_of_connections(&lab) == user).then_some(()));
    lab.sh("node1", "mosctl kill job:away").ok();
    running.end();
    wait_for("no connection", || owners_of_connections(&lab).is_empty().then_some(()));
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
    wait_for("a full queue", || lab.srv("node3", "full").exists().then_some(()));
    let running = start_client(&lab, &address, WAITS_TO_CONNECT);
    tour(&lab, &["node2"]);
    await_step(&lab, "connects");
    for node in ["node3", "home", "node2"] {
        lab.migrate("away", node);
    }
    fs::write(lab.srv("node3", "go"), "").expect("written");
    assert_eq!(running.end().ok(), "b'in' b'in'\n");
}

/// Servers of root's tell each client its user, and whether its process is one of the job's. Only root may enter `closed`.
const UNIX_SERVERS: &str = r#"
import os, select, socket, struct
os.chdir("/srv"); os.umask(0); os.mkdir("closed", 0o700)
def bound(name, kind=socket.SOCK_STREAM): one = socket.socket(socket.AF_UNIX, kind); one.bind(name); return one
servers, dead, log = [bound(name) for name in ("server", "\0server", "closed/server")], bound("dead"), bound("log", socket.SOCK_DGRAM)
[one.listen() for one in servers]; kept = []; open("serves", "w")
while True:
    for ready in select.select(servers + [log], [], [])[0]:
        if ready is log: open("logged", "ab", 0).write(log.recv(99)); continue
        kept.append(ready.accept()[0])
        pid, user, _ = struct.unpack("3i", kept[-1].getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        kept[-1].send(b"%d %d" % (pid, user))
"#;
const UNIX_CLIENT: &str = r#"
import errno, select, struct
def connect(name, kind=socket.SOCK_STREAM):
    one = socket.socket(socket.AF_UNIX, kind); one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("2q", 0, 200000))
    return errno.errorcode.get(one.connect_ex(name), one)
def facts(name):
    one = connect(name); select.select([one], [], [])
    return one.recv(99, socket.MSG_WAITALL) == b"%d %d" % (os.getpid(), os.getuid()), one.getpeername(), one.getsockname(), one.get_inheritable()
def everything():
    connect("/srv/log", socket.SOCK_DGRAM).send(b"line;")
    return [facts(name) for name in ("/srv/server", "../server", "\0server")], [connect(name) for name in ("/srv/dead", "/srv/log", "/srv/jobs/job.py")]
wanted = everything(); wait("0"); facts("/srv/server"); wait("1")
held = connect("/srv/server"); print(everything() == wanted, wanted[0][0][0], *wanted[1])
wait("2"); wait("3"); print(held.recv(99) == b"%d %d" % (os.getpid(), os.getuid()))
try: held.recv(1)
except BlockingIOError: wait("away")
print(connect("/srv/closed/server"))
"#;

#[test]
fn a_server_at_home_takes_a_client_of_its_unix_socket_for_what_it_is() {
    let lab = still_lab!(3);
    lab.put("servers.py", UNIX_SERVERS);
    let _servers = lab.start("node1", "exec python3 /srv/servers.py");
    wait_for("the servers", || lab.srv("node1", "serves").exists().then_some(()));
    let running = start(&lab, UNIX_CLIENT);
    for (step, at, to) in
        [("0", "node1", "node2"), ("1", "node1", "node2"), ("2", "node2", "home"), ("3", "node1", "node3")]
    {
        expect_at(&lab, step, at);
        lab.migrate("away", to);
        go_on(&lab, step);
    }
    expect_at(&lab, "away", "node3");
    go_on(&lab, "away");
    assert_eq!(running.end().ok(), "True True ECONNREFUSED EPROTOTYPE EACCES\nTrue\nEACCES\n");
    assert_eq!(fs::read_to_string(lab.srv("node1", "logged")).expect("the log"), "line;line;");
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
    wait_for("the web server", || {
        lab.sh("node3", "cat /proc/net/tcp*").stdout.contains(":1F40 ").then_some(())
    });
    let running = start_client(&lab, &address, REAL);
    tour(&lab, &["node2"]);
    expect_at(&lab, "end", "node2");
    go_on(&lab, "end");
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
    let is_refused =
        || lab.verb("logs", &["node1"]).stdout.contains("talks to other programs by TCP all the time");
    for (work, is_decided) in [(3_000_000, &is_away as &dyn Fn() -> bool), (10_000, &is_refused)] {
        let running = start(&lab, &talk(work));
        wait_for("a decision", || is_decided().then_some(()));
        lab.sh("node1", "mosctl kill job:away").ok();
        running.end();
        wait_for("its end", || lab.processes("node1").is_empty().then_some(()));
    }
}
