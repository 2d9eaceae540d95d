"""The clients of `states.py`. They read the last bytes only when its job has ended."""
import socket
import struct

from common import ADDRESS, FAMILY, NOISE, fill, hear, rest_of, tell


def connect(first: bytes = b"") -> socket.socket:
    one = socket.socket(FAMILY)
    one.connect(ADDRESS)
    one.sendall(first)
    return one


hear("listens")
stalled, unread, shut, ended, reset, known, parting = map(connect, [b"", b"", b"", b"0123456789", b"last", b"", b""])
tell("names", (stalled.getsockname(), stalled.getpeername()))
tell("unread", fill(unread))
ended.shutdown(socket.SHUT_WR)
assert rest_of(shut) == b"all"
for one in reset, known:
    one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("2i", 1, 0))
    one.close()
waiting = [connect(b"early"), connect(b"late")]
tell("connected")
sent = int(hear("sent"))
unread.close()
shut.sendall(b"answer")
shut.close()
assert rest_of(stalled) == NOISE[:sent]
hear("ended")
assert rest_of(parting) == NOISE[:int(hear("parted"))]
