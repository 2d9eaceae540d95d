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
