"""Runs into the limits of its control group at each round, and prints where they are."""

import itertools
import os
import signal
import time
from collections.abc import Callable


def children(hold: Callable[[], None]) -> int:
    """The number of children that this process can have. They stay while `hold` runs."""
    pids: list[int] = []
    try:
        while len(pids) < 50:
            pids.append(os.fork())
            while not pids[-1]:
                signal.pause()
    except BlockingIOError:
        hold()
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    return len(pids)


def status_with(mebibytes: int) -> int:
    if not (pid := os.fork()):
        os._exit(not b"x" * (mebibytes << 20))
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def is_throttled() -> bool:
    wall, cpu = time.monotonic(), time.process_time()
    while time.process_time() < cpu + 0.4:
        pass
    return time.monotonic() - wall > 0.65


def asked(name: str) -> bool:
    while not os.path.exists(name):
        if os.path.exists("stop"):
            return False
        time.sleep(0.02)
    return True


def hold() -> None:
    if os.path.exists("hold"):
        open("full", "w").close()
        asked("release")


ballast = b"x" * (40 << 20)
open("ready", "w").close()
for round in itertools.takewhile(lambda round: asked(f"ask.{round}"), itertools.count(1)):
    if os.path.exists("fill"):
        with open(f"/dev/shm/filled.{round}", "wb") as file:
            file.write(bytes(1 << 20))
    print(children(hold), status_with(20), status_with(70), is_throttled())
    open(f"done.{round}", "w").close()
