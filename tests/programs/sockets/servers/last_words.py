"""Two workers talk until they have a direct path. The writer is killed after its last bytes, before the reader takes them."""

import os
import pathlib
import signal
import socket
import time


def await_file(name: str) -> None:
    while not os.path.exists(name):
        time.sleep(0.02)


def work(name: str, end: socket.socket) -> None:
    pathlib.Path(name).write_text(f"{os.getpid()}\n")
    await_file("go")
    for _ in range(400):
        end.send(b"?")
        end.recv(1)
        time.sleep(0.002)
    if name == "writer":
        end.sendall(bytes(150_000))
        pathlib.Path("written").touch()
        signal.pause()
    await_file("read")
    print(len(end.makefile("rb").read()), flush=True)


with socket.create_server(("127.0.0.1", 0)) as server:
    ends = [socket.create_connection(server.getsockname()), server.accept()[0]]
for role, own, other in [("writer", ends[0], ends[1]), ("reader", ends[1], ends[0])]:
    if os.fork() == 0:
        other.close()
        work(role, own)
        os._exit(0)
for one in ends:
    one.close()
os.wait()
os.wait()
