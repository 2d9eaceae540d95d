# Threads that each make one large transfer, whose other end takes a little at each step. Follows `WAIT` of steps.rs.
import signal, threading
SIZE, SIP, STEPS = 12 << 20, 700_001, 6
data = bytes(range(251)) * (SIZE // 251) + bytes(SIZE % 251)
cut = lambda whole: [memoryview(whole)[a:b] for a, b in ((0, 9), (9, 1 << 20), (0, 0), (1 << 20, 2 << 20), (2 << 20, SIZE))]
source = open("source", "w+b", 0); source.write(data)
wrong, threads, peers, is_over = set(), [], [], False

def begin(name, call, wanted=SIZE):
    def check():
        if call() != wanted: print("short:", name, file=sys.stderr, flush=True); os._exit(1)
    threads.append(threading.Thread(target=check)); threads[-1].start()
def sender(name, ends, call):
    reader = ends[0].makefile("rb") if isinstance(ends[0], socket.socket) else open(ends[0], "rb")
    begin(name, lambda: call(ends[1]))
    peers.append(lambda a, b: reader.read(b - a) == data[a:b] or wrong.add(name))
def receiver(name, ends, call):
    room = bytearray(SIZE)
    begin(name, lambda: (call(ends[0], room), room), (SIZE, data))
    peers.append(lambda a, b: ends[1].sendall(data[a:b]))
def tcp():
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)
        client = socket.create_connection(server.getsockname())
        return server.accept()[0], client
def endless(name, call):
    def repeat():
        while (got := call()) == SIZE and not is_over: pass
        return got
    begin(name, repeat)

pair = socket.socketpair
sender("write", os.pipe(), lambda end: os.write(end, data))
sender("writev", os.pipe(), lambda end: os.writev(end, cut(data)))
sender("send", tcp(), lambda end: end.send(data))
sender("sendmsg", pair(), lambda end: end.sendmsg(cut(data)))
sender("sendfile", pair(), lambda end: os.sendfile(end.fileno(), source.fileno(), 0, SIZE))
receiver("recv", tcp(), lambda end, room: end.recv_into(room, 0, socket.MSG_WAITALL))
receiver("recvmsg", pair(), lambda end, room: end.recvmsg_into(cut(room), 0, socket.MSG_WAITALL)[0])
random, room = open("/dev/urandom", "rb", 0), bytearray(SIZE)
endless("random", lambda: min(random.readinto(room), os.readv(random.fileno(), cut(room)), len(os.getrandom(SIZE))))
# A signal still ends a transfer, and so does the end of its reader.
signal.signal(signal.SIGUSR1, lambda *_: None)
signalled, forsaken = os.pipe(), os.pipe()
begin("forsaken", lambda: os.write(forsaken[1], data), 65536)
begin("signalled", lambda: os.write(signalled[1], data), 65536)

for step in range(STEPS):
    for peer in peers: peer(step * SIP, (step + 1) * SIP)
    wait(str(step))
for peer in peers: peer(STEPS * SIP, SIZE)
is_over = True
os.close(forsaken[0])
signal.pthread_kill(threads[-1].ident, signal.SIGUSR1)
for thread in threads: thread.join()
print("wrong:", *wrong)
