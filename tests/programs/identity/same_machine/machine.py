"""Jobs that look at who and where they are. The argument names one; `wait` lets the test move it."""

import ctypes
import fcntl
import os
import resource
import socket
import subprocess
import sys
import time

LIBC = ctypes.CDLL(None)


def wait(step: str) -> None:
    open(step, "w").close()
    while not os.path.exists(step + ".on"):
        time.sleep(0.01)


def read(path: str) -> str:
    with open(path) as file:
        return file.read()


def stat(folder: object) -> list[str]:
    return read(f"/proc/{folder}/stat").rsplit(")", 1)[1].split()


def start_times() -> None:
    def look(pids: list[int]) -> list[str]:
        folder = os.open(f"/proc/{pids[-1]}", os.O_RDONLY)
        file = os.open("stat", os.O_RDONLY, dir_fd=folder)
        found = [os.read(file, 999).decode().split()[21]]
        os.close(file)
        os.close(folder)
        return found + [stat(name)[19] for name in [*pids, "self", f"self/task/{os.getpid()}"]]

    children = [subprocess.Popen(["sleep", "600"])]
    before = look([children[0].pid])
    time.sleep(0.02)
    wait("0")
    assert look([children[0].pid]) == before
    children.append(subprocess.Popen(["sleep", "600"]))
    pids = [child.pid for child in children]
    before = look(pids)
    assert stat("self")[0] in "RS" and int(stat("self")[20]) > 1 << 20 and int(stat(pids[1])[1]) == os.getpid()
    for step in "12":
        wait(step)
        assert look(pids) == before, step
    for child in children:
        child.kill()


def new_pids() -> None:
    wait("0")
    pids = []
    for _ in range(1500):
        pids.append(os.fork())
        if pids[-1] == 0:
            os._exit(0)
        os.wait()
    print(*pids, flush=True)
    wait("1")


def kernel() -> None:
    def look() -> object:
        told = subprocess.check_output(["uname", "-snm"])
        return told, read("/proc/sys/kernel/osrelease"), read("/proc/version")

    before = look()
    wait("0")
    assert look() == before
    print(os.uname().release, subprocess.check_output(["uname", "-r"], text=True), end="")
    os.sched_setaffinity(0, range(os.cpu_count() or 1))
    print(os.sched_getaffinity(0), LIBC.sched_getcpu())
    wait("1")


def capabilities() -> None:
    wait("0")
    child = subprocess.Popen(["sleep", "600"])
    assert os.readlink(f"/proc/{child.pid}/cwd") == os.getcwd()
    wait("1")
    header, sets = (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
    assert LIBC.capget(header, sets) == 0 and not any(sets)
    assert "CapPrm:\t0000000000000000" in read(f"/proc/{child.pid}/status")
    child.kill()


def crash() -> None:
    before = read("/proc/self/coredump_filter")
    wait("0")
    resource.setrlimit(resource.RLIMIT_CORE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    note = b"step-%d-of-the-work" % 4711
    wait("1")
    assert note and read("/proc/self/coredump_filter") == before
    os.abort()


def connect() -> None:
    wait("0")
    with socket.socket() as client:
        wait("1")
        print(os.strerror(client.connect_ex(("127.0.0.1", 9))))


def key() -> None:
    add_key, process_keyring = 248, -2
    assert LIBC.syscall(add_key, b"logon", b"fscrypt:0123456789abcdef", b"secret", 6, process_keyring) > 0
    wait("0")


def mounts() -> None:
    def look() -> list[str]:
        os.chdir("/proc/self")
        found = [read("mounts"), read("cgroup")]
        os.chdir("/srv/jobs")
        return found

    before = look()
    wait("0")
    assert look() == before
    wait("1")


def reset() -> None:
    at_mark = 0x8905
    client = socket.create_connection(("127.0.0.1", 7))
    wait("0")
    assert 0 < client.send(bytes(64 << 20)) < 64 << 20
    wait("1")
    try:
        client.send(b"more")
    except OSError as error:
        print(error.strerror)
    print(fcntl.ioctl(client, at_mark, bytes(4)) == bytes(4))


def resetter() -> None:
    with socket.create_server(("127.0.0.1", 7)) as server:
        wait("listens")
        with server.accept()[0] as connection:
            connection.recv(1 << 20, socket.MSG_WAITALL)
            # A close resets the connection if bytes are unread.
            connection.recv(1, socket.MSG_PEEK)


def landlock() -> None:
    make_block_devices = ctypes.c_uint64(1 << 11)
    rules = LIBC.syscall(444, ctypes.byref(make_block_devices), 8, 0)
    print(LIBC.syscall(446, rules, 0) == 0, flush=True)
    LIBC.close(rules)
    wait("0")


globals()[sys.argv[1]]()
