"""The clients of server.py: `client.py ADDRESS KIND`.

Each makes the file `KIND-HOST` when it is ready, and ends after the file `go`.
"""

import os
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable
from itertools import count

ADDRESS, KIND = sys.argv[1:]
FAMILY = socket.AF_INET6 if ":" in ADDRESS else socket.AF_INET
LONG = bytes(range(251)) * 20_000
socket.setdefaulttimeout(90)


def goes_on() -> bool:
    return not os.path.exists("go")


def wait(name: str) -> None:
    while not os.path.exists(name):
        time.sleep(0.02)


def ready() -> None:
    open(f"{KIND}-{socket.gethostname()}", "w").close()
    wait("go")


def start(work: Callable[..., object], *arguments: object, daemon: bool = False) -> None:
    threading.Thread(target=work, args=arguments, daemon=daemon).start()


def connect(port: int, data: bytes = b"", is_all: bool = False) -> socket.socket:
    end = socket.create_connection((ADDRESS, port))
    end.sendall(data)
    if is_all:
        end.shutdown(socket.SHUT_WR)
    return end


def read(end: socket.socket, length: int = -1) -> bytes:
    with end.makefile("rb") as file:
        return file.read(length)


def talk(ends: list[socket.socket]) -> None:
    for turn in count():
        for end in ends:
            end.sendall(b"%9d" % turn)
            assert read(end, 9) == b"%9d" % turn
        if not goes_on():
            break
        time.sleep(0.002)


def stream() -> None:
    end = connect(7000)
    while goes_on():
        start(end.sendall, LONG)
        assert read(end, len(LONG)) == LONG
        time.sleep(0.01)


def call_often() -> None:
    while goes_on():
        with connect(7000, b"once", is_all=True) as end:
            assert read(end) == b"once"
        time.sleep(0.002)


def send_datagrams() -> None:
    end = socket.socket(FAMILY, socket.SOCK_DGRAM)
    end.connect((ADDRESS, 7000))
    for turn in count():
        end.send(b"%d" % turn)
        assert end.recv(99) == b"%d" % turn
        if not goes_on():
            break
        time.sleep(0.002)


def load() -> None:
    """Talks all the time. A datagram that is lost, or comes twice, is a failure too."""
    for work in stream, call_often, send_datagrams:
        start(work)
    only_talk()


def states() -> None:
    """Leaves connections in each state, and then finishes them."""
    texts = [b"", b"few", LONG[:50_000], LONG[:100_000]]
    echoed = [(connect(port, text, is_all), text, is_all) for port in (7001, 7002) for text in texts for is_all in (False, True)]
    echoed.append((connect(7004), b"", False))
    told = [(connect(7003, kind, is_all), kind, is_all) for kind in (b"S", b"L") for is_all in (False, True)]
    datagrams = socket.socket(FAMILY, socket.SOCK_DGRAM)
    for turn in range(5):
        datagrams.sendto(b"%d" % turn, (ADDRESS, 7001))
    busy = socket.create_server(("", 7101), family=FAMILY, backlog=0)
    first = socket.create_connection(("localhost", 7101))
    open("busy", "w").close()
    ready()
    first.close()
    busy.accept()
    assert read(busy.accept()[0]) == b"at last"
    for end, text, is_all in echoed:
        if not is_all:
            end.sendall(b"more")
            end.shutdown(socket.SHUT_WR)
        assert read(end) == text + (b"" if is_all else b"more"), (end, len(text), is_all)
    for end, kind, is_all in told:
        assert read(end) == (LONG if kind == b"L" else b"short"), (kind, is_all)
        if not is_all:
            end.sendall(b"last")
        end.close()
    assert b"".join(datagrams.recv(9) for _ in range(5)) == b"01234"


def slow() -> None:
    """Does not take what the server has left in a closed connection."""
    end = connect(7005)
    ready()
    assert read(end) == LONG[: int(open("closed").read())]


def echo(end: socket.socket) -> None:
    with end:
        while data := end.recv(9):
            end.sendall(data)


def callee() -> None:
    """Answers the server's own calls, which come from its address."""
    listener = socket.create_server(("", 7100), family=socket.AF_INET6, dualstack_ipv6=True)

    def accept() -> None:
        while True:
            end, (peer, *_) = listener.accept()
            assert peer.removeprefix("::ffff:") == ADDRESS, peer
            start(echo, end, daemon=True)

    start(accept, daemon=True)
    open("call", "w").close()
    ready()
    wait("called")


def only_talk() -> None:
    ends = [connect(7000, b"x") for _ in range(20)]
    assert all(read(end, 1) == b"x" for end in ends)
    start(talk, ends)
    ready()


def fail(failure: threading.ExceptHookArgs) -> None:
    traceback.print_exception(failure.exc_value)
    os._exit(1)


threading.excepthook = fail
{"load": load, "states": states, "slow": slow, "talk": only_talk, "callee": callee}[KIND]()
