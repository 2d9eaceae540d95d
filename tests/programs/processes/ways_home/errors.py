def connected(family, ip):
    with socket.create_server((ip, 0), family=family) as server:
        return socket.create_connection(server.getsockname()[:2]), server.accept()[0]
def failed(family, ip):
    refused = socket.socket(family); refused.setblocking(False); refused.connect_ex((ip, 9)); yield refused
    udp = socket.socket(family, socket.SOCK_DGRAM); udp.connect((ip, 9)); udp.send(b"x"); yield udp
    for unread in b"", b"last words":
        for order in 1, -1:
            one, other = connected(family, ip)[::order]; other.send(unread); one.send(b"x"); other.close(); yield one
            one, other = connected(family, ip)[::order]; other.send(unread); other.close(); one.send(b"x"); yield one
def with_error(one): import select; events = select.poll(); events.register(one, 0); events.poll(); return one
def made(): return [*map(with_error, [*failed(socket.AF_INET, "127.0.0.1"), *failed(socket.AF_INET6, "::1")])]
def told(one):
    error = one.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    assert error
    with one: return error, one.recv(99) if one.type == socket.SOCK_STREAM else one.getpeername()
wanted = list(map(told, made()))
wait("0")
for _ in range(4): assert list(map(told, made())) == wanted
sockets = made()
wait("1")
wait("2")
got = list(map(told, sockets))
assert got == wanted, (got, wanted)
