"""A job that notes what its container has and allows, and says at each round what has changed.

It answers `ask.N` with `done.N`, like `tenant.py`. Its standard output is a file outside of the container.
"""

import ctypes
import difflib
import errno
import glob
import hashlib
import mmap
import os
import socket
import struct
import subprocess
import time
from collections.abc import Callable

LIBC = ctypes.CDLL(None, use_errno=True)


def call(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result


def read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def write(path: str, text: bytes = b"", at: int = 0) -> None:
    with open(path, "wb") as file:
        file.seek(at)
        file.write(text)


def tree(top: str, with_numbers: bool) -> list[object]:
    found: list[object] = []
    for path in sorted(glob.glob(f"{top}/**", recursive=True)):
        it = os.lstat(path)
        found += [path, it.st_mode, it.st_uid, it.st_gid, it.st_mtime_ns, it.st_nlink, with_numbers and it.st_ino]
        if os.path.islink(path):
            found.append(os.readlink(path))
        elif os.path.isfile(path):
            found += [hashlib.sha1(read(path)).hexdigest(), it.st_blocks < 4096, os.listxattr(path)]
    return found


def furnish(top: str) -> None:
    os.makedirs(f"{top}/old")
    for number in range(20):
        write(f"{top}/gone")
        os.remove(f"{top}/gone")
        write(f"{top}/old/{number}", os.urandom(number * 1000))
    os.mkdir(f"{top}/new")
    os.rename(f"{top}/old", f"{top}/new/\udcff name")
    write(f"{top}/sparse", os.urandom(5000), 30 << 20)
    write(f"{top}/large", os.urandom(1 << 20) + bytes(9000) + b"end")
    os.link(f"{top}/large", f"{top}/new/second")
    os.symlink("/etc/shadow-of-nobody", f"{top}/link")
    os.mkfifo(f"{top}/fifo")
    os.chmod(f"{top}/large", 0o4510)
    os.chmod(f"{top}/new", 0o3550)
    try:
        os.setxattr(f"{top}/sparse", "user.colour", b"red")
    except OSError as error:
        assert error.errno == errno.EOPNOTSUPP


def mounts() -> dict[str, list[str]]:
    """The attributes of the mounts that can be reached. A restore may add `nodev`, and makes a tmpfs of an overlay."""
    rows = [line.split() for line in read("/proc/self/mountinfo").decode().splitlines()]
    flags = {point: os.statvfs(point).f_flag for point in {row[4] for row in rows} if os.path.ismount(point)}
    names = {"ro": os.ST_RDONLY, "nosuid": os.ST_NOSUID, "noexec": os.ST_NOEXEC}
    return {point: [name for name, bit in names.items() if flags[point] & bit] for point in sorted(flags)}


def filter_calls() -> None:
    """Has getpgid(2) fail with EMLINK."""
    rules = [(0x20, 0, 0, 0), (0x15, 0, 1, 121), (6, 0, 0, 0x50000 | errno.EMLINK), (6, 0, 0, 0x7FFF0000)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    call(LIBC.prctl(38, 1, 0, 0, 0))
    call(LIBC.prctl(22, 2, struct.pack("HP", len(rules), ctypes.addressof(code))))


def echo() -> bytes:
    client.sendall(b"x")
    with socket.socket(socket.AF_UNIX) as other:
        other.connect("/tmp/socket")
        unix.accept()[0].close()
    return server.recv(1)


def children() -> int:
    """The number of children that this process can have, up to 30."""
    started: list[subprocess.Popen[bytes]] = []
    try:
        while len(started) < 30:
            started.append(subprocess.Popen(["cat"], stdin=subprocess.PIPE))
    except BlockingIOError:
        pass
    for child in started:
        child.communicate()
    return len(started)


furnish("/tmp/tree")
kept = open("/tmp/kept", "w+b", buffering=0)
kept.write(b"before")
mapped = mmap.mmap(kept.fileno(), 6)
removed = os.open("/tmp/removed", os.O_CREAT | os.O_RDWR)
os.write(removed, b"nameless")
os.remove("/tmp/removed")
unix = socket.create_server("/tmp/socket", family=socket.AF_UNIX)
with socket.create_server(("127.0.0.1", 0)) as listener:
    client = socket.create_connection(listener.getsockname())
    server = listener.accept()[0]

STATUS = (b"Uid", b"Gid", b"Groups", b"NoNewPrivs", b"Pid", b"Cap", b"Seccomp")
FACTS: dict[str, Callable[[], object]] = {
    "status": lambda: [line for line in read("/proc/self/status").splitlines() if line.startswith(STATUS)],
    "maps": lambda: (read("/proc/self/uid_map") + read("/proc/self/gid_map")).split()[::3],
    "name": socket.gethostname,
    "mounts": mounts,
    "size of /tmp": lambda: os.statvfs("/tmp").f_blocks if os.path.ismount("/tmp") else None,
    "files": lambda: tree("/tmp/tree", os.path.ismount("/tmp")),
    "root": lambda: [sorted(os.listdir(path)) for path in ("/", "/../..", "/etc", "/dev")],
    "hosts": lambda: read("/etc/hosts"),
    "folder": lambda: (os.getcwd(), os.stat(".").st_ino),
    "open files": lambda: (mapped[:6], os.pread(removed, 9, 0), os.path.samefile(f"/proc/self/fd/{kept.fileno()}", "/tmp/kept")),
    "numbers of an open file": lambda: [(it.st_dev, it.st_ino) for it in (os.fstat(kept.fileno()), os.stat("/tmp/kept"))],
    "interfaces": socket.if_nameindex,
    "settings": lambda: read("/proc/sys/net/ipv4/ping_group_range"),
    "sockets": echo,
    "children": children,
    "read-only mount": lambda: write("/usr/saved"),
    "secret": lambda: read("secret"),
    "filter": lambda: os.getpgid(0) >= 0,
    "user namespace": lambda: subprocess.call(["unshare", "-U", "true"], stderr=subprocess.DEVNULL),
}
# Each of these fails after a restore, even if it would have worked before.
WAYS_OUT: dict[str, Callable[[], object]] = {
    "unmounting": lambda: call(LIBC.umount2(b"/proc", 2)),
    "remounting": lambda: call(LIBC.mount(None, b"/usr" if os.path.ismount("/usr") else b"/", None, 4096 | 32, None)),
    "the restorer's files": lambda: os.readlink("/proc/1/exe") if os.getpid() > 1 else "ENOENT",
}


def survey(facts: dict[str, Callable[[], object]]) -> dict[str, object]:
    found: dict[str, object] = {}
    for name, look in facts.items():
        try:
            found[name] = look()
        except OSError as error:
            found[name] = errno.errorcode.get(error.errno or 0, "error")
    return found


if "FILTER" in os.environ:
    filter_calls()
before = survey(FACTS)
write("ready", repr(before).encode())
rounds = 0
while not os.path.exists("stop"):
    if os.path.exists(f"ask.{rounds + 1}"):
        rounds += 1
        kept.write(b"%d" % rounds)
        for name, now in survey(FACTS).items():
            if now != before[name]:
                print(f"{name} has changed:", *difflib.unified_diff(repr(before[name]).split(), repr(now).split()))
        write(f"done.{rounds}")
    time.sleep(0.02)
for name, now in survey(WAYS_OUT).items():
    if now not in ("EPERM", "EINVAL", "EACCES", "ENOENT"):
        print(f"{name} works: {now}")
print(read("/tmp/kept").decode())
raise SystemExit(3)
