//! Tests jobs whose processes talk to each other through the loopback device, watch files and each other, and change their
//! own settings.

use crate::steps::{self, WAIT, await_step, expect_at, go_on};
use std::time::Duration;
use systest::lab::{Lab, wait_for};

/// A server and its clients: made at home and on a host, over IPv4 and IPv6, with connections that are open all the while,
/// and with datagrams that wait.
const SERVERS: &str = r#"
def serve(listener):
    pid = os.fork()
    if pid: return pid
    while True:
        one, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            while word := one.recv(1000): one.sendall(word.upper())
            os._exit(0)
        one.close()
def ask(one, word): one.sendall(word); return one.recv(1000).decode()
old = socket.create_server(("127.0.0.1", 0)); servers = [serve(old)]
kept = socket.create_connection(old.getsockname())
wait("first")
new = socket.create_server(("127.0.0.1", 0)); servers.append(serve(new))
six = socket.create_server(("::1", 0), family=socket.AF_INET6); servers.append(serve(six))
young = socket.create_connection(("localhost", new.getsockname()[1]))
young.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
TCP_INQ = 36; young.setsockopt(socket.IPPROTO_TCP, TCP_INQ, 1)
over_six = socket.create_connection(six.getsockname()[:2])
inbox = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); inbox.bind(("127.0.0.1", 0))
outbox = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); outbox.sendto(b"datagram", inbox.getsockname())
ended, end = socket.create_server(("127.0.0.1", 0)), None
gone = socket.create_connection(ended.getsockname()); end, _ = ended.accept(); end.sendall(b"last words"); end.close()
twins = [socket.create_server(("127.0.0.1", 0), reuse_port=True)]
twins.append(socket.create_server(twins[0].getsockname(), reuse_port=True))
early = [socket.create_connection(twins[0].getsockname()) for _ in range(8)]
try: socket.create_connection(("127.0.0.1", 9)); print("connected")
except ConnectionRefusedError: print("refused", flush=True)
try: socket.create_server(new.getsockname()); print("made")
except OSError as error: print(os.strerror(error.errno), flush=True)
open("/srv/jobs/port", "w").write(str(new.getsockname()[1]))
for name in "second", "third", "fourth":
    wait(name)
    again = socket.create_connection(old.getsockname())
    print(*(ask(one, name.encode()) for one in (kept, young, over_six, again)), flush=True)
    again.close()
wait("fifth")
print(inbox.recv(100), young.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY))
assert young.getsockopt(socket.IPPROTO_TCP, TCP_INQ) == 1
print(gone.recv(100), gone.recv(100))
for one in early: one.sendall(b"early")
heard = []
for twin in twins:
    twin.settimeout(0.2)
    try:
        while True: heard.append(twin.accept()[0].recv(5))
    except TimeoutError: pass
print(len(heard), set(heard))
for pid in servers: os.kill(pid, 9); os.waitpid(pid, 0)
"#;

#[test]
fn servers_and_clients_of_a_job_go_along() {
    let lab = still_lab!(3);
    lab.put("jobs/servers.py", format!("{WAIT}{SERVERS}"));
    let running = lab.start("node1", "cd /srv/jobs && mosrun -J away python3 servers.py; echo status $?");
    lab.await_job("node1", "away");
    let steps = [
        ("first", "node1", "node2"),
        ("second", "node2", "home"),
        ("third", "node1", "node2"),
        ("fourth", "node2", "node3"),
    ];
    for (name, at, to) in steps {
        await_step(&lab, name);
        let job = lab.job("node1", "away").expect("it runs");
        assert_eq!(job["node"], at, "{name}: {job}");
        lab.migrate("away", to);
        go_on(&lab, name);
    }
    await_step(&lab, "fifth");
    assert_eq!(lab.job("node1", "away").expect("it runs")["node"], "node3");
    // Its ports are taken at home, and it comes home for a client there.
    let outsider = "import socket; port = int(open('/srv/jobs/port').read())\n\
                    try: socket.create_server(('127.0.0.1', port)); print('made')\n\
                    except OSError: print('taken')\n\
                    one = socket.create_connection(('127.0.0.1', port)); one.sendall(b'outsider'); print(one.recv(100))";
    let asked = lab.sh("node1", &format!("python3 -c \"{outsider}\"")).ok();
    assert_eq!(asked, "taken\nb'OUTSIDER'\n");
    assert_eq!(lab.job("node1", "away").expect("it runs")["node"], "node1");
    go_on(&lab, "fifth");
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
    let tail = lab.start("node1", "cd /srv/jobs; mosrun -J tail tail -n +1 -F log other 2>err");
    let pid = lab.await_job("node1", "tail");
    // tail makes its inotify after it has looked at the files.
    let watches =
        || lab.sh("node1", &format!("ls -l /proc/{pid}/fd")).stdout.contains("inotify").then_some(());
    wait_for("an inotify", watches);
    std::thread::sleep(Duration::from_millis(200));
    lab.migrate("tail", "node2");
    lab.sh("node1", "echo home >> /srv/jobs/log").ok();
    lab.sh("node1", "mosrun -r node3 sh -c 'echo away >> /srv/jobs/log'").ok();
    lab.sh("node1", "echo new > /srv/jobs/other; sleep 1; echo more >> /srv/jobs/other").ok();
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(lab.job("node1", "tail").expect("it runs")["node"], "node2");
    lab.migrate("tail", "home");
    lab.sh("node1", "echo end >> /srv/jobs/log; sleep 1").ok();
    lab.sh("node1", &format!("kill {pid}")).ok();
    let heard = tail.end().stdout;
    let lines: Vec<&str> =
        heard.lines().filter(|line| !line.is_empty() && !line.starts_with("==>")).collect();
    assert_eq!(lines, ["zero", "home", "away", "new", "more", "end"], "{heard}");
}

/// Limits and priorities that a process sets for itself hold away, and at home afterwards.
#[test]
fn settings_made_away_come_home() {
    let lab = still_lab!(3);
    let script = "import resource\nfirst = os.nice(0); wait('first')\nos.nice(5); resource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n\
                  wait('second')\nprint(os.nice(0) - first, resource.getrlimit(resource.RLIMIT_CORE))\n";
    lab.put("jobs/settings.py", format!("{WAIT}{script}"));
    let running = lab.start("node1", "cd /srv/jobs && mosrun -J away python3 settings.py; echo status $?");
    lab.await_job("node1", "away");
    await_step(&lab, "first");
    lab.migrate("away", "node2");
    go_on(&lab, "first");
    await_step(&lab, "second");
    assert_eq!(lab.job("node1", "away").expect("it runs")["node"], "node2");
    lab.migrate("away", "home");
    go_on(&lab, "second");
    assert_eq!(running.end().ok(), "5 (0, 0)\nstatus 0\n");
}

/// Pidfds of children that were made at home and away, of one that has ended, and one that an epoll watches.
const PIDFDS: &str = r#"
import select, signal
def child():
    pid = os.fork()
    if pid == 0: signal.pause()
    return pid
old = child(); of_old = os.pidfd_open(old); copy = os.dup(of_old)
past = child(); of_past = os.pidfd_open(past); os.kill(past, 9); os.waitpid(past, 0)
wait("first")
new = child(); of_new = os.pidfd_open(new); epoll = select.epoll(); epoll.register(of_new, select.EPOLLIN)
wait("second")
print(epoll.poll(0), end=" ")
signal.pidfd_send_signal(of_new, signal.SIGTERM); print([fd == of_new for fd, _ in epoll.poll(5)], end=" ")
print(os.waitid(os.P_PIDFD, of_new, os.WEXITED).si_status, flush=True)
wait("third")
signal.pidfd_send_signal(copy, signal.SIGKILL); print(os.waitstatus_to_exitcode(os.waitpid(old, 0)[1]))
try: signal.pidfd_send_signal(of_past, 0); print("lives")
except ProcessLookupError: print("gone")
"#;

#[test]
fn pidfds_are_made_and_go_along() {
    let lab = still_lab!(3);
    lab.put("jobs/pidfds.py", format!("{WAIT}{PIDFDS}"));
    let running = lab.start("node1", "cd /srv/jobs && mosrun -J away python3 pidfds.py; echo status $?");
    lab.await_job("node1", "away");
    for (name, at, to) in
        [("first", "node1", "node2"), ("second", "node2", "node3"), ("third", "node3", "home")]
    {
        await_step(&lab, name);
        assert_eq!(lab.job("node1", "away").expect("it runs")["node"], at, "{name}");
        lab.migrate("away", to);
        go_on(&lab, name);
    }
    assert_eq!(running.end().ok(), "[] [True] 15\n-9\ngone\nstatus 0\n");
}

/// A client has sent something before its server has accepted it. Nobody can look at that, so the way home waits.
#[test]
fn the_way_home_waits_for_a_server() {
    let lab = still_lab!(3);
    let script = "listener = socket.create_server(('127.0.0.1', 0)); wait('first')\nif os.fork() == 0:\n\
                  \x20   client = socket.create_connection(listener.getsockname()); client.sendall(b'early')\n\
                  \x20   open('/srv/jobs/sent', 'w').close(); print(client.recv(100), flush=True); os._exit(0)\n\
                  time.sleep(3); one, _ = listener.accept(); one.sendall(one.recv(100).upper()); os.wait(); time.sleep(3)\n";
    lab.put("jobs/early.py", format!("{WAIT}{script}"));
    let running = lab.start("node1", "cd /srv/jobs && mosrun -J away python3 early.py; echo status $?");
    lab.await_job("node1", "away");
    await_step(&lab, "first");
    lab.migrate("away", "node2");
    go_on(&lab, "first");
    await_step(&lab, "sent");
    lab.migrate("away", "home");
    assert_eq!(running.end().ok(), "b'EARLY'\nstatus 0\n");
}

/// Test suites find a free port by binding a socket and closing it.
const FREE_PORTS: &str = r#"
brought, kept = (socket.create_server(("127.0.0.1", port)) for port in (7001, 7002))
wait("0")
brought.close()
socket.create_server(("", 7001)).close()
for _ in range(20):
    with socket.socket() as probe: probe.bind(("127.0.0.1", 0)); port = probe.getsockname()[1]
    with socket.create_server(("", port)): socket.create_connection(("127.0.0.1", port)).close()
with socket.socket(socket.AF_UNIX) as lock: lock.bind("\0only-one")
socket.create_server(("127.0.0.1", 7003)).close()
wait("closed")
socket.create_connection(kept.getsockname())
"#;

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
        wait_for(at, || is_free(family, at).then_some(()));
    }
    assert!(!is_free("", r#"("", 7002)"#));
    expect_at(&lab, "closed", "node2");
    lab.migrate("away", "home");
    go_on(&lab, "closed");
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
const SHARED_EPOLL: &str = r#"
import select
poll, both = select.epoll(), os.eventfd(1)
poll.register(both, select.EPOLLIN)
orders, answers = socket.socketpair()
if not os.fork():
    orders.close()
    poll.register(os.dup2(os.eventfd(1), 50), select.EPOLLIN)
    while answers.recv(1): answers.send(bytes(sorted(fd for fd, _ in poll.poll(0))))
    os._exit(0)
def seen_by_child(): orders.send(b"?"); return list(orders.recv(9))
seen_by_child()
for step in range(4):
    poll.register(os.dup2(os.eventfd(1), 60), select.EPOLLIN)
    wait(str(step))
    assert seen_by_child() == [both, 50, 60]
    poll.unregister(60)
    assert seen_by_child() == [both, 50]
"#;

#[test]
fn an_epoll_that_a_child_has_inherited_stays_one() {
    let lab = still_lab!(3);
    let running = steps::start(&lab, SHARED_EPOLL);
    steps::tour(&lab, &["node2", "node3", "node1", "node2"]);
    running.end().ok();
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
    let running = steps::start(&lab, POOL);
    steps::tour(&lab, &["node2", "node1", "node3"]);
    running.end().ok();
}

/// Listens as Go does since version 1.24.
const MULTIPATH: &str = r#"
wait("0")
server = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_MPTCP)
server.bind(("127.0.0.1", 0)); server.listen()
pairs = []
for step in "123":
    pairs.append((socket.create_connection(server.getsockname()), server.accept()[0]))
    for client, _ in pairs: client.send(step.encode())
    wait(step)
print(*(end.recv(9).decode() for _, end in pairs))
"#;

#[test]
fn a_listener_of_multipath_tcp_begins_away() {
    require_labs!();
    if linux::socket::make(libc::AF_INET, libc::SOCK_STREAM, libc::IPPROTO_MPTCP).is_err() {
        return systest::skip("a_listener_of_multipath_tcp_begins_away", "this kernel has no multipath TCP");
    }
    let lab = Lab::still(3, &[]);
    let running = steps::start(&lab, MULTIPATH);
    steps::tour(&lab, &["node2", "node3", "node1", "node2"]);
    assert_eq!(running.end().ok(), "123 23 3\n");
}

/// Each grandchild counts the signals that it gets at the end of its parent. Real-time signals do not merge.
const DEATH_SIGNALS: &str = r#"
import ctypes, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [40])
def line():
    r, w = os.pipe()
    if parent := os.fork(): os.read(r, 1); return parent, r
    if os.fork(): time.sleep(600)
    ctypes.CDLL(None).prctl(1, 40); os.write(w, b".")
    count = 0
    while signal.sigtimedwait([40], 0.3 if count else 100): count += 1
    os.write(w, b"%d" % count); os._exit(0)
wait("0")
for step, (parent, r) in enumerate([line() for _ in range(4)], 1):
    os.kill(parent, 9); os.waitpid(parent, 0); print(os.read(r, 1).decode())
    if step < 4: wait(str(step))
"#;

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
    let running = steps::start(&lab, LAST_WORDS);
    steps::tour(&lab, &["node2", "node1", "node3", "node1"]);
    assert_eq!(running.end().ok(), "b'bye' b'' b'signed' True\n");
}
