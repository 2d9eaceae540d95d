"""A job that keeps using what its container gives it, and says what has changed since its start.

It runs in a folder that its test can see. There it writes `ready`, then answers each file `ask.N` with a whole round and the
file `done.N`, and ends at the file `stop`. Its arguments are the address and the port of a server outside of its network.
"""

import ctypes
import errno
import hashlib
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable

LIBC = ctypes.CDLL(None, use_errno=True)
OUTSIDE = (sys.argv[1], int(sys.argv[2]))
STATUS = ("Uid", "Gid", "Groups", "NoNewPrivs", "Pid", "PPid", "NSpid", "Umask")


def read(path: str) -> str:
    with open(path) as file:
        return file.read()


def write(path: str, text: str = "") -> None:
    with open(path, "a") as file:
        file.write(text)


def call(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result


def reach_outside() -> None:
    socket.create_connection(OUTSIDE, 20).close()


def bind_low_port() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 81))


def make_device() -> None:
    os.mknod("/tmp/device", 0o20600, os.makedev(1, 3))
    os.remove("/tmp/device")


def owners(path: str) -> tuple[int, int]:
    return os.stat(path).st_uid, os.stat(path).st_gid


def limits() -> list[tuple[int, int]]:
    return [resource.getrlimit(kind) for kind in (resource.RLIMIT_NOFILE, resource.RLIMIT_CORE, resource.RLIMIT_AS)]


FACTS: dict[str, Callable[[], object]] = {
    "numbers": lambda: (os.getpid(), os.getppid(), os.getpgrp(), os.getsid(0)),
    "ids": lambda: (os.getresuid(), os.getresgid(), os.getgroups()),
    "status": lambda: [line for line in read("/proc/self/status").splitlines() if line.startswith(STATUS)],
    "cgroup": lambda: read("/proc/self/cgroup"),
    "mounts": lambda: [line.split()[1:4] for line in read("/proc/self/mounts").splitlines()],
    "name": socket.gethostname,
    "limits": limits,
    "root": lambda: sorted(os.listdir("/")),
    "above the root": lambda: sorted(os.listdir("/../..")),
    "folder": os.getcwd,
    "program": lambda: os.readlink("/proc/self/exe"),
    "owners": lambda: [owners(path) for path in ("/tmp/kept", "/usr/bin", ".")],
    "links": lambda: [line.split()[0] for line in read("/proc/net/dev").splitlines()],
    "read-only mount": lambda: write("/usr/tenant"),
    "secret": lambda: read("secret"),
    "link to the secret": lambda: read("/tmp/link"),
    "giving away": lambda: os.chown("/tmp/given", 77, 77),
}
# A guest goes home for these.
AT_HOME: dict[str, Callable[[], object]] = {
    "a setting of the machine": lambda: os.close(os.open("/proc/sys/vm/swappiness", os.O_WRONLY)),
    "maps": lambda: read("/proc/self/uid_map") + read("/proc/self/gid_map"),
    "root of the first process": lambda: sorted(os.listdir("/proc/1/root")),
    "interfaces": socket.if_nameindex,
    "device": make_device,
    "server outside": reach_outside,
    "raising a limit": lambda: call(LIBC.setrlimit(resource.RLIMIT_CORE, (ctypes.c_long * 2)(0, 1))),
    "raising the priority": lambda: os.setpriority(os.PRIO_PROCESS, 0, -1) if os.getuid() else None,
    "low port": bind_low_port,
    "capabilities": lambda: [line for line in read("/proc/self/status").splitlines() if line.startswith(("Cap", "Seccomp"))],
}


def survey(facts: dict[str, Callable[[], object]]) -> dict[str, object]:
    found: dict[str, object] = {}
    for name, look in facts.items():
        try:
            found[name] = look()
        except OSError as error:
            found[name] = errno.errorcode[error.errno or 0]
    return found


def echo(listener: socket.socket, address: str | tuple[str, int], text: bytes) -> bytes:
    with socket.socket(listener.family) as client:
        client.connect(address)
        with listener.accept()[0] as server:
            client.sendall(text)
            return server.recv(100)


class Tenant:
    def __init__(self) -> None:
        if os.getpgrp() != os.getpid():
            os.setpgid(0, 0)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        write("/tmp/kept")
        write("/tmp/given")
        os.symlink(os.path.abspath("secret"), "/tmp/link")
        self.signals = 0
        signal.signal(signal.SIGUSR1, self.count)
        self.tcp = socket.create_server(("127.0.0.1", 0))
        self.unix = socket.create_server("/tmp/socket", family=socket.AF_UNIX)
        self.queue = call(LIBC.msgget(0x7E4A, 0o1600))
        self.memory = bytearray(os.urandom(1 << 20)) * int(os.environ.get("MIB", "1"))
        self.sum = hashlib.sha1(self.memory).digest()
        repeats = "trap '' USR1; echo; while read -r line; do echo $$ $line; done"
        self.child = subprocess.Popen(["sh", "-c", repeats], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.child.stdout and self.child.stdout.readline()
        self.facts = survey(FACTS | AT_HOME)

    def count(self, _number: int, _frame: object) -> None:
        self.signals += 1

    def compare(self, facts: dict[str, Callable[[], object]]) -> None:
        for name, now in survey(facts).items():
            if now != self.facts[name]:
                print(f"{name} was {self.facts[name]}, and is {now}")

    def round(self, number: int) -> None:
        text = b"round %d\n" % number
        self.compare(FACTS)
        write("/tmp/kept", text.decode())
        said = subprocess.check_output(["sh", "-c", "echo $PPID; wc -l </tmp/kept; uname -n"], text=True)
        assert said.split() == [str(os.getpid()), str(number), socket.gethostname()], said
        assert self.child.stdin and self.child.stdout
        os.write(self.child.stdin.fileno(), text)
        assert self.child.stdout.readline() == b"%d %s" % (self.child.pid, text)
        os.killpg(0, signal.SIGUSR1)
        while self.signals < number:
            time.sleep(0.01)
        thread = threading.Thread(target=write, args=(f"/tmp/thread.{number}",))
        thread.start()
        thread.join()
        assert owners(f"/tmp/thread.{number}") == (os.geteuid(), os.getegid())
        assert echo(self.tcp, self.tcp.getsockname(), text) == echo(self.unix, "/tmp/socket", text) == text
        assert call(LIBC.msgget(0x7E4A, 0)) == self.queue


tenant = Tenant()
write("ready", repr(tenant.facts))
rounds = 0
while not os.path.exists("stop"):
    if os.path.exists(f"ask.{rounds + 1}"):
        rounds += 1
        tenant.round(rounds)
        write(f"done.{rounds}")
    time.sleep(0.02)
tenant.compare(AT_HOME)
tenant.child.communicate()
assert hashlib.sha1(tenant.memory).digest() == tenant.sum and tenant.signals == rounds
LIBC.msgctl(tenant.queue, 0, None)
print(rounds, "rounds")
