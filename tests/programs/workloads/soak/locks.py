"""Counts in a file under locks, in two threads. Now and then a child opens the file and counts too.

    locks.py FILE TURNS [visit]
"""
import fcntl, os, sys, threading, time

name, turns = sys.argv[1], int(sys.argv[2])


def count(fd, at):
    fcntl.lockf(fd, fcntl.LOCK_EX, 8, at)
    number = int(os.pread(fd, 8, at))
    time.sleep(0.0005)
    os.pwrite(fd, b"%8d" % (number + 1), at)
    fcntl.lockf(fd, fcntl.LOCK_UN, 8, at)


def visit():
    fd = os.open(name, os.O_RDWR)
    # Nobody has asked for a lock that is in the way of this one.
    fcntl.lockf(fd, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 99)
    count(fd, 0)
    count(fd, 8)
    os.close(fd)


if sys.argv[3:]:
    for _ in range(turns):
        visit()
        time.sleep(0.1)
    sys.exit()
fd = os.open(name, os.O_RDWR | os.O_CREAT)
os.pwrite(fd, b"%8d" % 0 * 2, 0)
other = threading.Thread(target=lambda: [count(fd, 8) for _ in range(turns)])
other.start()
children = []
for turn in range(turns):
    count(fd, 0)
    if turn % 200 == 100:
        children.append(os.fork() or visit() or os._exit(0))
other.join()
print([os.waitpid(child, 0)[1] for child in children].count(0), os.pread(fd, 16, 0))
