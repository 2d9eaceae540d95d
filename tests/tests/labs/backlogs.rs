//! Tests jobs whose servers are behind with accepting their clients.

use crate::steps::{await_step, expect_at, go_on, start, tour};

/// Clients in every state at listeners of every kind. `check` accepts them.
const CLIENTS: &str = r#"
import ctypes, select, struct, threading
from socket import AF_INET, AF_INET6, AF_UNIX, SOCK_SEQPACKET, SOCK_STREAM, SOL_SOCKET, IPPROTO_TCP
LARGE = os.urandom(3 << 20)
def home(): ctypes.CDLL(None).setgroups(0, 0)
def listener(family, at, kind=SOCK_STREAM, backlog=20):
    one = socket.socket(family, kind); one.bind(at); one.listen(backlog); return one
def read(one, length):
    got = b""
    while len(got) < length and (more := one.recv(1 << 20)): got += more
    return got
def clients(server, family=None, to=None):
    for data in b"", b"a request", LARGE[:None if server.type == SOCK_STREAM else 9999]:
        for then in "open", "shut", "closed":
            one = socket.socket(family or server.family, server.type); one.connect(to or server.getsockname())
            sent, name = data and data[:one.send(data, socket.MSG_DONTWAIT)], one.getsockname()
            if then == "shut": one.shutdown(socket.SHUT_WR)
            if then == "closed": one.close()
            yield server, one, name, sent, then
def made(name):
    both = listener(AF_INET6, ("::", 0))
    servers = listener(AF_INET, ("127.0.0.1", 0)), listener(AF_UNIX, name), listener(AF_UNIX, "\0" + name, SOCK_SEQPACKET)
    servers += listener(AF_INET6, ("::1", 0)),
    return [one for server in servers for one in clients(server)] + [*clients(both, AF_INET, ("127.0.0.2", both.getsockname()[1]))]
def check(waiting):
    for server, one, name, sent, then in waiting:
        end, peer = server.accept()
        assert peer[1:2] == name[1:2] and read(end, len(sent)) == sent, (server, peer, name, len(sent), then)
        if end.family == AF_UNIX: assert struct.unpack("3i", end.getsockopt(SOL_SOCKET, socket.SO_PEERCRED, 12))[1] == os.getuid()
        if then != "closed": end.send(b"answer"); assert one.recv(9) == b"answer" and os.get_blocking(one.fileno())
        if then == "open": one.send(b"more")
        assert end.recv(9) == (b"more" if then == "open" else b""), (server, then)
    assert not select.select({one[0] for one in waiting}, [], [], 0)[0]
"#;

const BUSY: &str = r#"
wait("0")
waiting = made("first")
wait("rehearsed")
check(waiting)
waiting = made("second"); os.chmod("second", 0)
short, answers = listener(AF_INET, ("127.0.0.1", 0), backlog=1), []
def ask(word):
    with socket.create_connection(short.getsockname()) as one: one.send(word); answers.append(one.recv(9) == word)
askers = [threading.Thread(target=ask, args=[b"%d" % n]) for n in range(8)]
for asker in askers: asker.start()
deferring = listener(AF_INET, ("127.0.0.1", 0)); deferring.setsockopt(IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 600)
with socket.create_connection(deferring.getsockname()) as rude:
    rude.send(b"rude"); rude.setsockopt(SOL_SOCKET, socket.SO_LINGER, struct.pack("2i", 1, 0))
silent = socket.create_connection(deferring.getsockname())
wait("full")
home()
check(waiting)
for _ in askers: end = short.accept()[0]; end.send(end.recv(9))
for asker in askers: asker.join()
assert answers == [True] * 8
end = deferring.accept()[0]; assert end.getsockopt(SOL_SOCKET, socket.SO_ERROR) and end.recv(9) == b"rude"
wait("deferred")
silent.send(b"now"); assert deferring.accept()[0].recv(9) == b"now"
"#;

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
    expect_at(&lab, "full", "node2");
    go_on(&lab, "full");
    await_step(&lab, "deferred");
    systest::lab::wait_for("a refusal for the silent client", || is_refused().then_some(()));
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
    let running = start(&lab, &format!("{CLIENTS}{CLOSED}"));
    tour(&lab, &["node2", "node3", "node1"]);
    running.end().ok();
}
