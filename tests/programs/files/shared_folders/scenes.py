"""scenes.py SCENE STEPS: works in the present folder, and prints what it finds.

At each step it makes a file with the step's number in the folder STEPS, and waits for one with `.on` behind that.
Without STEPS it does not wait, and prints what any run must print.
"""

import ctypes
import fcntl
import itertools
import mmap
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

numbers = itertools.count()


def step() -> None:
    if len(sys.argv) > 2:
        path = f"{sys.argv[2]}/{next(numbers)}"
        open(path, "w").close()
        while not os.path.exists(path + ".on"):
            time.sleep(0.01)


def identity(file: int | str) -> tuple[int, int]:
    found = os.stat(file)
    return found.st_dev, found.st_ino


def files() -> None:
    """Each round opens files of all kinds, which are used in all later rounds."""
    checks: list[Callable[[], object]] = []

    def open_all(name: str) -> None:
        os.makedirs(f"{name}/inner")
        os.chdir(name)
        plain = os.open("plain", os.O_RDWR | os.O_CREAT, 0o600)
        twin = os.dup(plain)
        log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        nameless = tempfile.TemporaryFile(dir=".", buffering=0)
        removed = os.open("removed", os.O_RDWR | os.O_CREAT, 0o600)
        os.unlink("removed")
        renamed = os.open("before", os.O_RDWR | os.O_CREAT, 0o600)
        os.rename("before", "inner/after")
        folder, place = os.open("inner", os.O_RDONLY), os.open("plain", os.O_PATH)
        with open("mapped", "w+b") as file, tempfile.TemporaryFile(dir=".") as other:
            file.truncate(8192)
            other.truncate(8192)
            mapped, hidden = mmap.mmap(file.fileno(), 0), mmap.mmap(other.fileno(), 0)
        written = [plain, twin, log, nameless.fileno(), removed, renamed]
        known = [identity(fd) for fd in [*written, folder, place]]
        here = os.getcwd()

        def check() -> object:
            for fd in written:
                os.write(fd, b"abc")
            mapped[4096] += 1
            hidden[4096] += 2
            with open(f"{here}/mapped", "rb") as file:
                by_name = file.read()[4096]
            sizes = [os.stat(f"{here}/{name}").st_size for name in ("plain", "log", "inner/after")]
            return (
                known == [identity(fd) for fd in [*written, folder, place]] and identity(f"{here}/plain") == known[0],
                [os.lseek(fd, 0, os.SEEK_CUR) for fd in written],
                [os.pread(fd, 99, 0) for fd in (plain, nameless.fileno(), removed)],
                (sizes, by_name, hidden[4096], os.stat("after", dir_fd=folder).st_size),
                (fcntl.fcntl(log, fcntl.F_GETFL) & os.O_APPEND, os.readlink(f"/proc/self/fd/{renamed}") == f"{here}/inner/after"),
            )

        checks.append(check)

    for turn in range(5):
        open_all(str(turn))
        here = identity(".")
        print([check() for check in checks])
        step()
        print(here == identity("."), sorted(name for name in os.listdir() if not name.startswith(".nfs")))
    print([check() for check in checks])


def held() -> None:
    """An open file and its folder keep their numbers, and a new file lies on their device."""
    with open("held", "w") as file:
        first = [identity(file.fileno()), identity(".")]
        for number in range(5):
            step()
            open(str(number), "w").close()
            print(first == [identity("held"), identity(".")], identity(file.fileno()) == first[0])
            print(identity(str(number))[0] == first[0][0])


def names() -> None:
    """Looks for names on one node, changes them on the next, and looks again on the first."""
    def look() -> None:
        found = [os.path.exists(name) and os.stat(name).st_size for name in ("new", "old", "grows")]
        print(found, os.path.isdir("one"), os.path.isdir("two"), sorted(os.listdir()), open("grows").read())

    for turn in range(5):
        with open("grows", "a") as file:
            file.write(str(turn))
        open(("new", "old")[turn % 2], "w").write("x" * (turn + 1))
        if turn == 0:
            os.mkdir("one")
        else:
            os.unlink(("old", "new")[turn % 2])
            os.rename(*(("two", "one"), ("one", "two"))[turn % 2])
        look()
        step()
        look()


def unmapped() -> None:
    """Writes through mappings whose descriptors it has closed before."""
    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_void_p
    with open("pages", "wb") as file:
        file.write(bytes(5))
    for turn in range(5):
        fd = os.open("pages", os.O_RDWR)
        at = libc.mmap(None, 5, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, ctypes.c_long(0))
        os.close(fd)
        ctypes.memset(at + turn, turn + 1, 1)
        libc.munmap(ctypes.c_void_p(at), 5)
        step()
        print(open("pages", "rb").read())


def programs() -> None:
    """Runs programs that it has just written, and one that loses its name while it runs."""
    shutil.copy("/bin/cat", "cat")
    cat = subprocess.Popen(["./cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
    assert cat.stdin and cat.stdout
    for turn in range(5):
        with open(os.open(f"script{turn}", os.O_WRONLY | os.O_CREAT, 0o700), "w") as script:
            script.write(f"#!/bin/sh\necho turn {turn}\n")
            step()
        print(subprocess.check_output([f"./script{turn}"]))
        if turn == 1:
            os.unlink("cat")
        cat.stdin.write(b"alive\n")
        print(cat.stdout.readline())
    cat.stdin.close()
    print(cat.wait())


def fifo() -> None:
    """Has bytes wait in a FIFO while it goes home."""
    step()
    os.mkfifo("fifo")
    reader = os.open("fifo", os.O_RDONLY | os.O_NONBLOCK)
    writer = os.open("fifo", os.O_WRONLY)
    os.write(writer, b"waiting")
    step()
    os.write(os.open("fifo", os.O_WRONLY), b" by name")
    os.write(writer, b" and more")
    print(os.read(reader, 99))


def server() -> None:
    """Binds a socket, for which it needs home."""
    step()
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as client:
        listener.bind(os.path.abspath("socket"))
        listener.listen()
        client.connect("socket")
        client.send(b"hello")
        print(listener.accept()[0].recv(9))


def mutex() -> None:
    """Holds a robust mutex in a mapped file all the time."""
    libc = ctypes.CDLL(None)
    with open("mutex", "w+b") as file:
        file.truncate(4096)
        memory = mmap.mmap(file.fileno(), 0)
    held, attributes = ctypes.byref(ctypes.c_char.from_buffer(memory)), ctypes.create_string_buffer(8)
    libc.pthread_mutexattr_setpshared(attributes, 1)
    libc.pthread_mutexattr_setrobust(attributes, 1)
    libc.pthread_mutex_init(held, attributes)
    libc.pthread_mutex_lock(held)
    for _ in range(5):
        step()
        print(int.from_bytes(memory[:4], "little") == os.getpid())
    print(libc.pthread_mutex_unlock(held))


def lock(fd: int, by_flock: bool) -> int:
    if by_flock:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    else:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return fd


def is_taken(name: str, by_flock: bool = False) -> bool:
    """Whether another process is refused a lock."""
    if child := os.fork():
        return os.waitpid(child, 0)[1] != 0
    try:
        lock(os.open(name, os.O_RDWR), by_flock)
    except OSError:
        os._exit(1)
    os._exit(0)


def ends() -> None:
    """Ends locks in each way, some of them after a move."""
    def take(name: str, by_flock: bool = False) -> int:
        return lock(os.open(name, os.O_RDWR | os.O_CREAT, 0o600), by_flock)

    for _ in range(5):
        whole, closed, other, unlocked = take("whole", True), take("closed"), take("other"), take("unlocked")
        step()
        print([is_taken("whole", True), is_taken("closed"), is_taken("other"), is_taken("unlocked")])
        copy = os.dup(whole)
        os.close(whole)
        print(is_taken("whole", True))
        os.close(copy)
        os.close(closed)
        open("other").close()
        fcntl.lockf(unlocked, fcntl.LOCK_UN)
        print([is_taken("whole", True), is_taken("closed"), is_taken("other"), is_taken("unlocked")])
        os.close(other)
        os.close(unlocked)
        script = "exec 9>shell; flock 9; flock -n shell echo wrong; exec 9>&-; flock -n shell echo free"
        print(subprocess.check_output(["sh", "-c", script]))
        os.mkdir("folder")
        os.close(take("folder/lock", True))
        shutil.rmtree("folder")


{scene.__name__: scene for scene in (files, held, names, unmapped, programs, fifo, server, mutex, ends)}[sys.argv[1]]()
