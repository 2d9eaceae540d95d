"""Holds so many connections to Redis, and asks on one of them all the time. Prints the longest wait, ms, when its input ends."""
import resource
import select
import socket
import sys
import time


def ask(one: socket.socket) -> None:
    one.sendall(b"PING\r\n")
    assert one.recv(9) == b"+PONG\r\n"


resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
connections = [socket.create_connection((sys.argv[1], 6379), 20) for _ in range(int(sys.argv[2]))]
for one in connections:
    ask(one)
print("ready", flush=True)
longest = 0.0
while not select.select([sys.stdin], [], [], 0.0005)[0]:
    begun = time.monotonic()
    ask(connections[0])
    longest = max(longest, time.monotonic() - begun)
for one in connections:
    ask(one)
print(longest * 1000)
