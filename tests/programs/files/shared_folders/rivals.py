"""rivals.py ROLE: one of three programs that work in the present folder until the file `end` is there.

writer    counts in a SQLite database, and holds each of two locks for a while, during which it marks the lock's file
rival     tries for those locks all the time, also as a reader, and must never find a mark
reader    reads the database, whose two columns must always agree
"""

import fcntl
import itertools
import os
import sqlite3
import sys
import time
from collections.abc import Callable

LOCKS: dict[str, Callable[[int, int], object]] = {"by-flock": fcntl.flock, "by-lockf": fcntl.lockf}


def database() -> sqlite3.Connection:
    connection = sqlite3.connect("base", timeout=600)
    connection.execute("create table if not exists counts (up, down, filling)")
    return connection


def writer() -> None:
    connection = database()
    for count in itertools.count(1):
        for name, lock in LOCKS.items():
            fd = os.open(name, os.O_RDWR | os.O_CREAT, 0o666)
            lock(fd, fcntl.LOCK_EX)
            os.pwrite(fd, b"1", 0)
            os.fsync(fd)
            with connection:
                connection.execute("insert into counts values (?, 0, zeroblob(3000))", (count,))
                connection.execute("update counts set down = -up where down = 0")
            time.sleep(0.02)
            os.pwrite(fd, b"0", 0)
            os.close(fd)
        if os.path.exists("end"):
            break
    assert connection.execute("pragma integrity_check").fetchall() == [("ok",)]
    assert connection.execute("select count(*), sum(up) from counts").fetchone() == (2 * count, count * (count + 1))
    print("all rows are there")


def rival() -> None:
    turns = 0
    while not os.path.exists("end"):
        for name, lock in LOCKS.items():
            with open(os.open(name, os.O_RDWR | os.O_CREAT, 0o666), "rb") as file:
                try:
                    lock(file.fileno(), fcntl.LOCK_SH | fcntl.LOCK_NB)
                except OSError:
                    continue
                assert file.read() != b"1", f"it got the lock of {name} while the writer had it"
                turns += 1
        time.sleep(0.001)
    print("it has had its turns" if turns else "it never got a lock")


def reader() -> None:
    connection = database()
    while not os.path.exists("end"):
        assert connection.execute("select total(up + down) from counts").fetchone() == (0,)
        time.sleep(0.05)
    print("the columns have agreed")


{role.__name__: role for role in (writer, rival, reader)}[sys.argv[1]]()
