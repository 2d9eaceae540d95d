"""Has one signal-driven file after the other whose signals no host could send."""
import fcntl
import os
import socket

from steps import wait


def hold(step: int, file: socket.socket, owner: int) -> None:
    with file:
        fcntl.fcntl(file, fcntl.F_SETOWN, owner)
        fcntl.fcntl(file, fcntl.F_SETFL, os.O_ASYNC)
        wait(step)
        fcntl.fcntl(file, fcntl.F_SETFL, 0)


hold(0, socket.create_server(("127.0.0.1", 0)), os.getpid())
hold(1, socket.create_server("listener", family=socket.AF_UNIX), os.getpid())
pair = socket.socketpair()
hold(2, pair[0], os.getppid())
