"""A family whose members write to their memory all the time, and check it, until the file `end` is there.

Two workers have a large table in common with their parent. One leads a session, so it gets no task ahead.
Short children come and go.
"""

import mmap
import os
import sys
import time
import zlib

PAGE = 4096
TABLE = os.urandom(24 << 20)
SUM = zlib.crc32(TABLE)
TOGETHER = mmap.mmap(-1, PAGE)


def work(place: int) -> bool:
    """Counts in each of its own pages in turn. Returns whether all memory is as it has left it."""
    own, turns, clock = bytearray(1024 * PAGE), 0, time.monotonic()
    while not os.path.exists("end"):
        for _ in range(64):
            at = turns % 1024 * PAGE
            if own[at] != turns // 1024 % 256:
                return False
            own[at] = (own[at] + 1) % 256
            turns += 1
        TOGETHER[place] = turns % 251
        if place == 0:
            child = os.posix_spawn("/bin/sleep", ["sleep", "0.02"], os.environ)
            if os.waitpid(child, 0) != (child, 0):
                return False
        time.sleep(0.01)
        before, clock = clock, time.monotonic()
        if clock < before or TOGETHER[place] != turns % 251:
            return False
    return zlib.crc32(TABLE) == SUM


def main() -> None:
    workers = []
    for place in (1, 2):
        workers.append(os.fork())
        if workers[-1] == 0:
            if place == 2:
                os.setsid()
            sys.exit(0 if work(place) else 1)
    print("ready", flush=True)
    is_right = work(0) and all(os.waitpid(worker, 0) == (worker, 0) for worker in workers)
    print("right" if is_right else "wrong")


main()
