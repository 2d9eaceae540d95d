"""talk.py KIND: two workers exchange checked bytes over port 7300, in rounds, until the file `end` is there.

Each writes its PID to the file pidN, and connects when the file `go` is there. Each round adds a byte to the file `rounds`.
"""
import fcntl
import os
import random
import socket
import sys
import threading
import time
from pathlib import Path

WORDS = b"words that nobody else may read"


def expect(link: socket.socket, wanted: bytes) -> None:
    got = bytearray()
    while len(got) < len(wanted) and (more := link.recv(min(len(wanted) - len(got), 30000))):
        got += more
    assert got == wanted, f"{len(got)} of {len(wanted)} bytes, or others"


def streams(link: socket.socket, me: int, turn: int) -> None:
    """Both send at once, and one reads late. So a move finds bytes in each queue."""
    dice = random.Random(turn)
    blocks = [dice.randbytes(dice.randrange(1 << dice.randrange(1, 21))) for _ in range(2)]
    sender = threading.Thread(target=link.sendall, args=[blocks[me]])
    sender.start()
    time.sleep(0.03 * (turn % 2 == me))
    expect(link, blocks[1 - me])
    sender.join()


def files(link: socket.socket, me: int, turn: int) -> None:
    """One changes files and says so. The other one has looked at them before."""
    for step in range(10):
        text = f"{turn} {step}" * (1 + step)
        if me == turn % 2:
            with open("kept", "r+") as kept:
                kept.truncate()
                kept.write(text)
            Path("new").write_text(text)
            link.sendall(b"!")
            expect(link, b"?")
            os.remove("new")
            link.sendall(b"!")
            expect(link, b"?")
        else:
            expect(link, b"!")
            assert (Path("kept").read_text(), Path("new").read_text()) == (text, text)
            link.sendall(b"?")
            expect(link, b"!")
            assert not os.path.exists("new")
            link.sendall(b"?")


def locks(link: socket.socket, me: int, _turn: int) -> None:
    """Once the file `lock` is there, each takes the lock that the other one has just given up by a close."""
    if me == 0:
        link.sendall(b"y" if (is_due := os.path.exists("lock")) else b"n")
    else:
        is_due = link.recv(1) == b"y"
    for step in range(4 * is_due):
        if step % 2 == me:
            with open("kept", "r+") as kept:
                fcntl.lockf(kept, fcntl.LOCK_EX | fcntl.LOCK_NB)
            link.sendall(b"!")
        else:
            expect(link, b"!")


def work(me: int) -> None:
    Path(f"pid{me}").write_text(f"{os.getpid()}\n")
    listener = socket.create_server(("127.0.0.1", 7300)) if me == 0 else None
    while not os.path.exists("go"):
        time.sleep(0.01)
    link = listener.accept()[0] if listener else socket.create_connection(("127.0.0.1", 7300))
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for turn in range(sys.maxsize):
        for _ in range(10):
            link.sendall(WORDS)
            expect(link, WORDS)
        {"streams": streams, "files": files, "locks": locks}[sys.argv[1]](link, me, turn)
        if me == 0:
            with open("rounds", "ab") as rounds:
                rounds.write(b".")
            link.sendall(b"y" if (ends := os.path.exists("end")) else b"n")
        else:
            ends = link.recv(1) == b"y"
        if ends:
            break
        time.sleep(0.005)
    # A worker ends as soon as its kernel has the last bytes.
    last = random.Random(0).randbytes(20_000 if os.path.exists("few") else 1 << 20)
    if me == 1:
        Path("ends").touch()
        while os.path.exists("hold"):
            time.sleep(0.01)
        link.sendall(last)
    else:
        time.sleep(0.2)
        expect(link, last)
        assert link.recv(1) == b""


Path("kept").touch()
for number in range(2):
    if os.fork() == 0:
        work(number)
        os._exit(0)
sys.exit(any([os.wait()[1], os.wait()[1]]))
