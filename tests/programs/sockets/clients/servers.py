"""Servers for client.py, on ports from 7001 on. A name server answers every question with the address of the argument."""
import itertools, socket, struct, sys, threading, time


def echo(one):
    while data := one.recv(1 << 16): one.sendall(data)


def rude(one):
    one.recv(1); one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("2i", 1, 0))


def attend(one, serve):
    with one:
        try: serve(one)
        except OSError: pass


def accept(listener, serve):
    while True: threading.Thread(target=attend, args=[listener.accept()[0], serve]).start()


def answer(server, reply):
    while True:
        data, sender = server.recvfrom(1 << 16); server.sendto(reply(data), sender)


def name_server(query):
    question = query[12:query.index(0, 12) + 5]
    record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + socket.inet_aton(sys.argv[1]) if question[-3] == 1 else b""
    return query[:2] + struct.pack("!5H", 0x8180, 1, bool(record), 0, 0) + question + record


counts = itertools.count(1)
streams = {7001: echo, 7002: lambda _: time.sleep(600), 7004: rude, 7005: lambda one: one.send(str(one.getpeername()).encode()),
           7006: lambda one: one.send(b"%d" % next(counts))}
for port, serve in streams.items():
    threading.Thread(target=accept, args=[socket.create_server(("", port)), serve]).start()
for port, reply in {7001: lambda data: data, 53: name_server}.items():
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); server.bind(("", port))
    threading.Thread(target=answer, args=[server, reply]).start()
open("/srv/serves", "w").close()
threading.Event().wait()
