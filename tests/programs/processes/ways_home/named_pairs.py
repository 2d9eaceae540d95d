def pair():
    ends = socket.socketpair(type=socket.SOCK_DGRAM)
    ends[0].setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1); ends[0].send(b"one")
    ends[1].send(b"other")
    return *ends, ends[0].getsockname()
pairs = [pair()]
wait("0")
pairs.append(pair())
wait("1")
wait("2")
for one, other, name in pairs:
    assert name and (one.recv(9), other.recvfrom(9)) == (b"other", (b"one", name))
