import ctypes, itertools, struct
ours, theirs = socket.socketpair()
def in_parts():
    parts = [ctypes.create_string_buffer(n) for n in (1, 99)]
    vector = ctypes.create_string_buffer(b"".join(struct.pack("2Q", ctypes.addressof(one), len(one)) for one in parts))
    header = ctypes.create_string_buffer(struct.pack("7Q", 0, 0, ctypes.addressof(vector), 2, ctypes.addressof(parts[1]), 99, 7))
    got = ctypes.CDLL(None).recvmsg(theirs.fileno(), header, 0)
    assert (got, header[40:56]) == (theirs.sendmsg([one.value for one in parts]), bytes(16))
if os.fork() == 0:
    print(os.getpid(), file=open("pids", "w"), flush=True)
    for echo in itertools.cycle([in_parts, lambda: theirs.send(theirs.recv(1 << 20)), lambda: os.write(theirs.fileno(), os.read(theirs.fileno(), 99))]):
        if theirs.recv(1, socket.MSG_PEEK) == b"!": break
        echo()
    os.write(socket.recv_fds(theirs, 1, 1)[1][0], b"passed"); os._exit(0)
for count in itertools.count():
    ours.send(b"%d" % count); assert ours.recv(99) == b"%d" % count
    if os.path.exists("talks.on"): break
    time.sleep(0.002)
socket.send_fds(ours, [b"!"], [1]); sys.exit(os.wait()[1] != 0)
