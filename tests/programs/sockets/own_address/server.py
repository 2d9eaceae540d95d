"""A server for a job with an address of its own. It works in a shared folder, and ends when the file `end` is there.

Port 7000 echoes TCP and UDP. The other ports bring connections into states in which they stay until the file `go` is there.
"""

import os
import socket
import sys
import threading
import time
from collections.abc import Callable

ADDRESS = sys.argv[1]
FAMILY = socket.AF_INET6 if ":" in ADDRESS else socket.AF_INET
LONG = bytes(range(251)) * 20_000
# Memory that makes a move long.
BALLAST = os.urandom(os.path.getsize("ballast") if os.path.exists("ballast") else 0)


def wait(name: str) -> None:
    while not os.path.exists(name):
        time.sleep(0.02)


def start(work: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


def echo(end: socket.socket) -> None:
    with end:
        while data := end.recv(1 << 16):
            end.sendall(data)


def echo_late(end: socket.socket) -> None:
    wait("go")
    echo(end)


def talk_first(end: socket.socket) -> None:
    """Closes its own direction behind a short or a long text, and then checks what comes."""
    end.sendall(LONG if end.recv(1) == b"L" else b"short")
    end.shutdown(socket.SHUT_WR)
    with end, end.makefile("rb") as rest, open("heard", "ab") as heard:
        heard.write(rest.read())


def close_early(end: socket.socket) -> None:
    with end:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)
        sent = end.send(LONG, socket.MSG_DONTWAIT)
    with open("closed", "w") as file:
        print(sent, file=file)


def accept(listener: socket.socket, work: Callable[[socket.socket], None], after: str) -> None:
    wait(after)
    while True:
        start(work, listener.accept()[0])


def serve(port: int, work: Callable[[socket.socket], None], after: str = ".") -> socket.socket:
    # Servers listen at their address, or at all of both families.
    if port % 2:
        listener = socket.create_server((ADDRESS, port), family=FAMILY)
    else:
        listener = socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    start(accept, listener, work, after)
    return listener


def echo_datagrams(end: socket.socket, after: str) -> None:
    wait(after)
    while True:
        end.sendto(*end.recvfrom(2000))


def call_out(peer: str) -> None:
    """Is a client itself, and connects anew for each byte."""
    wait("call")
    kept = socket.create_connection((peer, 7100))
    while not os.path.exists("go"):
        with socket.create_connection((peer, 7100)) as new:
            for end in kept, new:
                end.sendall(b"x")
                assert end.recv(1) == b"x"
        time.sleep(0.005)
    open("called", "w").close()


def call_busy(peer: str) -> None:
    """Waits in connect(2) for a listener whose queue is full."""
    wait("busy")
    with socket.create_connection((peer, 7101)) as end:
        end.sendall(b"at last")


def fail(failure: threading.ExceptHookArgs) -> None:
    print(repr(failure.exc_value), flush=True)


threading.excepthook = fail
serve(7000, echo)
serve(7001, echo, after="go")
serve(7002, echo_late)
serve(7003, talk_first)
serve(7004, echo).setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 600)
serve(7005, close_early)
for port, after in (7000, "."), (7001, "go"):
    datagrams = socket.socket(FAMILY, socket.SOCK_DGRAM)
    datagrams.bind((ADDRESS, port))
    start(echo_datagrams, datagrams, after)
start(call_out, sys.argv[2])
start(call_busy, sys.argv[2])
own = socket.create_connection((ADDRESS, 7000))
open("serving", "w").close()
wait("end")
own.sendall(b"self")
assert own.recv(4) == b"self"
open("ended", "w").close()
