"""What a job and its peers at home have in common. The first argument names their address, and the second the number of moves."""
import hashlib
import os
import socket
import sys
import time

NAME, MOVES = sys.argv[1], int(sys.argv[2])
IS_UNIX = NAME.startswith(("/", "@"))
FAMILY = socket.AF_UNIX if IS_UNIX else socket.AF_INET6 if ":" in NAME else socket.AF_INET
ADDRESS: str | tuple[str, int] = NAME.replace("@", "\0") if IS_UNIX else (NAME, 7300)
NOISE = hashlib.shake_128().digest(64 << 20)


def tell(step: object, text: object = "") -> None:
    with open(f"{step}.new", "w") as file:
        file.write(str(text))
    os.rename(f"{step}.new", str(step))


def hear(step: object) -> str:
    while not os.path.exists(str(step)):
        time.sleep(0.01)
    with open(str(step)) as file:
        return file.read()


def wait(step: object) -> None:
    """Waits at a step of the test."""
    tell(step)
    hear(f"{step}.on")


def fill(one: socket.socket, sent: int = 0) -> int:
    """Sends noise until the socket has taken none for a while, and returns how much it has taken by then."""
    one.settimeout(0.3)
    try:
        while True:
            sent += one.send(NOISE[sent:sent + 100_000])
    except TimeoutError:
        one.settimeout(None)
        return sent


def rest_of(one: socket.socket) -> bytes:
    return b"".join(iter(lambda: one.recv(1 << 20), b""))
