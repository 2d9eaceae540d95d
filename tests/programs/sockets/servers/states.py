"""A server with a connection in each state. The program in `peers.py` has the other ends."""
import errno
import os
import select
import socket
import sys

from common import ADDRESS, FAMILY, IS_UNIX, MOVES, NOISE, fill, hear, rest_of, tell, wait


def error_of_read(one: socket.socket) -> int:
    try:
        assert one.recv(1) == b""
    except OSError as error:
        return error.errno or 0
    return 0


wait("first")
listener = socket.socket(FAMILY)
listener.bind(ADDRESS)
listener.listen()
tell("listens")
stalled, unread, shut, ended, reset, known, parting = (listener.accept()[0] for _ in range(7))
names = stalled.getsockname(), stalled.getpeername()
assert str(names[::-1]) == hear("names"), names
stalled.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
if not IS_UNIX:
    stalled.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 700)
shut.sendall(b"all")
shut.shutdown(socket.SHUT_WR)
sent, got = fill(stalled), b""
hear("connected")
for step in range(MOVES):
    wait(step)
    assert (stalled.getsockname(), stalled.getpeername()) == names
    assert stalled.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
    if not IS_UNIX:
        assert stalled.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) == 0
        assert stalled.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 700 + step
        stalled.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 701 + step)
        assert stalled.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 701 + step
    assert unread.recv(3, socket.MSG_PEEK | socket.MSG_WAITALL) == NOISE[len(got):len(got) + 3]
    got += unread.recv(1001, socket.MSG_WAITALL)
    assert ended.recv(1) == b"%d" % step
    sent = fill(stalled, sent)
    if step == 0 and not IS_UNIX:
        assert error_of_read(known) == errno.ECONNRESET
    if step == 1:
        assert listener.accept()[0].recv(9) == b"early"
wait("last")
assert select.select([listener], [], [])[0] and listener.accept()[0].recv(9) == b"late"
tell("sent", sent)
stalled.close()
assert got + rest_of(unread) == NOISE[:int(hear("unread"))]
assert rest_of(ended) == b"0123456789"[MOVES:] and rest_of(shut) == b"answer"
assert reset.recv(9) == b"last" and error_of_read(reset) == (0 if IS_UNIX else errno.ECONNRESET)
assert error_of_read(reset) == error_of_read(known) == 0
try:
    shut.send(b".", socket.MSG_NOSIGNAL)
    sys.exit("a socket that was shut down has taken a byte")
except BrokenPipeError:
    tell("parted", fill(parting))
wait("end")
os._exit(0)
