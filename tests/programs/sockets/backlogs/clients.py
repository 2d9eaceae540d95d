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
