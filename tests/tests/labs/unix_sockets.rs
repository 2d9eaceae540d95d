//! Tests jobs whose processes talk to each other through Unix sockets with names.

use crate::steps::{expect_at, go_on, start, tour};

/// Makes sockets with every kind of name at each step, and checks all that it has after each move.
const NAMES: &str = r#"
import errno, stat, struct
from socket import SOCK_STREAM, SOCK_DGRAM, SOCK_SEQPACKET
def unix(kind=SOCK_STREAM): one = socket.socket(socket.AF_UNIX, kind); one.settimeout(20); return one
def fails(call, name):
    try: call(name)
    except OSError as error: return errno.errorcode[error.errno]
def server(name, kind=SOCK_STREAM, then=lambda name: name):
    listener = unix(kind); listener.bind(name); listener.listen(); name = listener.getsockname()
    client = unix(kind); client.connect(name); end, _ = listener.accept(); client.send(b"unread")
    early = unix(kind); early.connect(name)
    now = then(name)
    def check():
        nonlocal early
        assert listener.getsockname() == end.getsockname() == client.getpeername() == name, name
        assert end.recv(9) == b"unread"; client.send(b"unread")
        assert struct.unpack("3i", end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1] == os.getuid()
        if early: listener.accept()[0].send(b"late"); assert early.recv(9) == b"late"; early = None
        if now: early = unix(kind); early.connect(now); assert fails(unix(kind).bind, now) == "EADDRINUSE"
    return check
def datagrams(name):
    inbox, outbox = unix(SOCK_DGRAM), unix(SOCK_DGRAM); inbox.bind(name); outbox.bind(name + "-out")
    outbox.connect(name); outbox.send(b"one")
    def check():
        unix(SOCK_DGRAM).sendto(b"two", name)
        assert (inbox.recvfrom(9), inbox.recv(9)) == ((b"one", outbox.getsockname()), b"two"); outbox.send(b"one")
    return check
def renamed(name): os.rename(name, name + "-new"); return name + "-new"
os.umask(0o027); os.makedirs("s/s"); checks = []
for step in range(6):
    checks += [server(f"/srv/jobs/whole{step}"), server(f"s/s/relative{step}", SOCK_SEQPACKET), server(f"\0abstract{step}"),
               server(""), server("removed", then=os.unlink), server(f"../jobs/old{step}", then=renamed),
               datagrams(f"/tmp/inbox{step}"), datagrams(f"\0inbox{step}")]
    unix().bind(f"dead{step}")
    assert (fails(unix().connect, f"dead{step}"), fails(unix().connect, "none")) == ("ECONNREFUSED", "ENOENT")
    assert (fails(unix().bind, "/etc/socket"), fails(unix().connect, "\0none")) == ("EACCES", "ECONNREFUSED")
    before = os.stat(f"whole{step}"); assert (before.st_mode, before.st_uid) == (stat.S_IFSOCK | 0o750, os.getuid())
    wait(str(step))
    assert os.stat(f"whole{step}").st_ino == before.st_ino
    for check in checks: check()
print(len(checks))
"#;

#[test]
fn sockets_with_names_are_made_and_go_along() {
    let lab = still_lab!(3);
    let running = start(&lab, NAMES);
    tour(&lab, &["node2", "node3", "node1", "node2", "node1", "node2"]);
    assert_eq!(running.end().ok(), "48\n");
    assert_eq!(lab.sh("node1", "ls /tmp | grep -v inbox").stdout, "", "no hidden names are left");
}

/// Serves a client of its own and one at home under each name, and then calls a server at home.
const CALLED: &str = r#"
for step, name in enumerate(["door", "\0door"]):
    wait(f"leave{step}")
    listener = socket.socket(socket.AF_UNIX); listener.bind(name); listener.listen()
    own = socket.socket(socket.AF_UNIX); own.connect(name); end, _ = listener.accept(); own.send(b"own")
    wait(f"listens{step}")
    with listener.accept()[0] as other: other.send(other.recv(9).upper() + end.recv(9)); other.recv(1)
wait("leave2")
client = socket.socket(socket.AF_UNIX); client.connect("theirs"); print(client.recv(9)); wait("called")
"#;

#[test]
fn calls_between_a_job_and_others_bring_it_home() {
    let lab = still_lab!(3);
    let running = start(&lab, CALLED);
    let python = |code: &str| {
        format!(
            "cd /srv/jobs; umask 0; python3 -c 'import socket; one = socket.socket(socket.AF_UNIX); {code}'"
        )
    };
    let server =
        lab.start("node1", &python(r#"one.bind("theirs"); one.listen(); one.accept()[0].send(b"hello")"#));
    let leave = |step: usize| {
        expect_at(&lab, &format!("leave{step}"), "node1");
        lab.migrate("away", "node2");
        go_on(&lab, &format!("leave{step}"));
    };
    for (step, name) in ["door", "\\0door"].into_iter().enumerate() {
        leave(step);
        expect_at(&lab, &format!("listens{step}"), "node2");
        go_on(&lab, &format!("listens{step}"));
        let call = format!(r#"one.connect("{name}"); one.send(b"other"); print(one.recv(20))"#);
        assert_eq!(lab.sh("node1", &python(&call)).ok(), "b'OTHERown'\n");
    }
    leave(2);
    expect_at(&lab, "called", "node1");
    go_on(&lab, "called");
    assert_eq!(running.end().ok(), "b'hello'\n");
    server.end().ok();
}
