"""Keeps one socket of rtnetlink(7), and asks it for the network's devices at each step."""
import socket
import struct
import sys

from steps import wait

GET_LINK, DUMP, DONE = 18, 0x301, 3
route = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
route.bind((0, 0))


def devices() -> list[int]:
    route.send(struct.pack("IHHII4x", 20, GET_LINK, DUMP, 1, 0))
    found: list[int] = []
    while True:
        messages = route.recv(1 << 16)
        while messages:
            length, kind = struct.unpack_from("IH", messages)
            if kind == DONE:
                return found
            found += struct.unpack_from("i", messages, 20)
            messages = messages[(length + 3) & ~3:]


at_home, port = devices(), route.getsockname()
assert len(at_home) > 1
for step in range(int(sys.argv[1])):
    wait(step)
    assert route.getsockname() == port
wait("end")
assert devices() == at_home
