"""Counts in files of the working directory, in turns with other nodes, while further threads look at these files.

    turns.py WAY TURNS    waits for WAY.go, and counts 2 x TURNS times in two threads
    turns.py WAY          prints the count
"""
import contextlib, fcntl, os, sys, threading, time

way = sys.argv[1]
os.makedirs(way, exist_ok=True)
name = f"{way}/file"


def text(number):
    """Its length rises and falls, across the end of a page."""
    return b"%d " % number * (1 + number * 997 % 2000)


def number_in(found):
    number = int(found.split()[0]) if found else 0
    assert not found or found == text(number), (number, len(found), len(text(number)), set(found.split()))
    return number


def in_place(fd):
    number = int(os.pread(fd, 8, 0) or 0)
    os.pwrite(fd, b"%8d" % (number + 1), 0)
    return number


def at_the_end(fd):
    number = os.lseek(fd, 0, os.SEEK_END) // 8
    assert number == 0 or int(os.pread(fd, 16, 8 * number - 8)) == number
    os.write(fd, b"%8d" % (number + 1))
    return number


watched_end = at_the_end


def appended(_):
    with open(name, "a+b", 0) as file:
        number = os.fstat(file.fileno()).st_size // 8
        file.write(b"%8d" % (number + 1))
        assert os.pread(file.fileno(), 16, 8 * number) == b"%8d" % (number + 1)
    return number


def cut(fd):
    number = number_in(os.pread(fd, 1 << 16, 0))
    os.ftruncate(fd, os.pwrite(fd, text(number + 1), 0))
    return number


def anew(_, to=name):
    with open(name, "rb") as file:
        number = number_in(file.read())
    with open(to, "wb") as file:
        file.write(text(number + 1))
    return number


def replaced(fd):
    number = anew(fd, f"{way}/new")
    os.rename(f"{way}/new", name)
    return number


def by_name(_):
    [number] = [int(name) for name in os.listdir(way) if name.isdigit()] or [0]
    assert [os.path.exists(f"{way}/{number + step}") for step in (-1, 0, 1)] == [False, number > 0, False]
    open(f"{way}/{number + 1}", "x").close()
    if number:
        os.unlink(f"{way}/{number}")
    return number


def opened(name):
    return os.open(name, os.O_RDWR | os.O_CREAT)


def count(turns):
    fd, lock = opened(name), opened(f"{way}.lock")
    for turn in range(turns):
        fcntl.flock(lock, fcntl.LOCK_EX)
        globals()[way](fd)
        fcntl.flock(lock, fcntl.LOCK_UN)
        # Leases begin in the long pauses.
        time.sleep(0.15 if turn % 50 == 49 else turn % 5 / 500)


def look():
    fd = opened(name)
    while way == "watched_end":
        os.fstat(fd)
    while True:
        os.pread(fd, 1 << 16, 0)
        for found in os.listdir(way):
            with contextlib.suppress(FileNotFoundError):
                os.stat(f"{way}/{found}")
        with open(name, "rb") as file:
            file.read()
        time.sleep(0.002)


if not sys.argv[2:]:
    sys.exit(print(globals()[way](opened(name))))
threading.excepthook = lambda failure: (threading.__excepthook__(failure), os._exit(1))
while not os.path.exists(f"{way}.go"):
    time.sleep(0.01)
for _ in range(3 if way == "watched_end" else 1):
    threading.Thread(target=look, daemon=True).start()
for _ in range(2):
    threading.Thread(target=count, args=[int(sys.argv[2])]).start()
