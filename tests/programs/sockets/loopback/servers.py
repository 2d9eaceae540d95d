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
