"""echoes.py tcp|unix: a worker sends its parent's messages back, in several ways and sizes, until the file `talks.on` is there.

The worker keeps its parent's listener, and accepts a last client at it. It writes its PID to `pids`, and a dot for each message to `count`.
"""
import itertools, os, random, select, socket, struct, sys, time

listener = socket.socket(socket.AF_INET)
listener.bind(("127.0.0.1", 0))
listener.listen()
ours, theirs = socket.socketpair() if sys.argv[1] == "unix" else (socket.create_connection(listener.getsockname()), listener.accept()[0])


def receive(length, read):
    parts = []
    while length:
        parts.append(read(length))
        assert parts[-1], "the stream has ended"
        length -= len(parts[-1])
    return b"".join(parts)


def by_send(length):
    sent = theirs.send(receive(length, theirs.recv))
    assert sent == length, (sent, length, os.get_blocking(theirs.fileno()))


def by_sendmsg(length):
    message = receive(length, theirs.recv)
    assert theirs.sendmsg([message[:70000], b"", message[70000:70001], message[70001:]]) == length


def by_write(length):
    assert os.write(theirs.fileno(), receive(length, lambda most: os.read(theirs.fileno(), most))) == length


def by_edges(length):
    """Takes a short transfer for an empty or a full socket, as event loops do."""
    message = bytearray(length)
    for event, call in (select.EPOLLIN, theirs.recv_into), (select.EPOLLOUT, theirs.send):
        with select.epoll() as edges:
            theirs.setblocking(False)
            edges.register(theirs, event | select.EPOLLET)
            rest = memoryview(message)
            while rest and edges.poll():
                try:
                    rest = rest[call(rest):]
                except BlockingIOError:
                    pass
            theirs.setblocking(True)


if os.fork() == 0:
    ours.close()
    facts = lambda: (theirs.getsockname(), theirs.getpeername(), listener.getsockname(), os.fstat(theirs.fileno()).st_mode)
    wanted = facts()
    print(os.getpid(), file=open("pids", "w"), flush=True)
    for echo in itertools.cycle([by_send, by_sendmsg, by_write, by_edges]):
        if not theirs.recv(1, socket.MSG_PEEK):
            break
        if theirs.family == socket.AF_INET:
            theirs.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        echo(*struct.unpack("i", receive(4, theirs.recv)))
        assert facts() == wanted
        print(end=".", file=open("count", "a"), flush=True)
    ends = select.poll()
    ends.register(theirs, select.POLLRDHUP)
    assert ends.poll(0)[0][1] & select.POLLRDHUP
    listener.accept()[0].send(b"accepted")
    os._exit(0)

theirs.close()
noise = os.urandom(9 << 20)
for length in itertools.cycle([1, 5000, 65536, 300000, 8 << 20]):
    message = noise[(start := random.randrange(1 << 20)):start + length]
    ours.sendall(struct.pack("i", length) + message)
    # The worker has to wait for room.
    time.sleep(length / 2e8)
    back = receive(length, ours.recv)
    assert back == message, (length, os.path.getsize("count"), [at for at in range(0, length, 4096) if back[at:at + 4096] != message[at:at + 4096]][:80])
    if os.path.exists("talks.on"):
        break
ours.close()
print(socket.create_connection(listener.getsockname()).recv(9).decode(), os.wait()[1])
