"""deeds.py ROUNDS DOER SEER: a process on the node DOER does something and says so, and one on the node SEER at once looks.

Prints the name of each deed whose effect was missing, and how often. A node `-` is no move. The working directory has to be empty.
The word is a byte in a pipe, or a signal if BY_SIGNAL is set.
"""
import ctypes, fcntl, mmap, os, signal, socket, subprocess, sys

rounds, nodes = int(sys.argv[1]), sys.argv[2:4]
libc = ctypes.CDLL(None)
NOW = fcntl.LOCK_EX | fcntl.LOCK_NB
IN_CLOSE_WRITE = 8


def with_file(name, mode, act):
    with open(name, mode) as file:
        return act(file)


def lock(how, mode):
    return lambda name, *_: not with_file(name, mode, lambda file: how(file, NOW))


def in_child(act):
    def run(name):
        if not (child := os.fork()):
            act(name)
            os._exit(0)
        os.waitpid(child, 0)

    return run


def listen(family, address):
    def run(name, *_):
        with socket.socket(family) as server:
            server.bind(address(name))
            return not server.listen()

    return run


def write_through_memory(name):
    with open(name, "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = b"new"


def watch(name):
    events = open(libc.inotify_init1(os.O_NONBLOCK), "rb", 0)
    libc.inotify_add_watch(events.fileno(), name.encode(), IN_CLOSE_WRITE)
    return events


def fifo(name):
    os.mkfifo(name + "p")
    return open(os.open(name + "p", os.O_RDONLY | os.O_NONBLOCK), "rb", 0)


def has_no_reader(name, _):
    try:
        os.close(os.open(name + "p", os.O_WRONLY | os.O_NONBLOCK))
    except OSError:
        return True


port, abstract = listen(socket.AF_INET, lambda name: ("127.0.0.1", 10000 + int(name))), listen(socket.AF_UNIX, lambda name: "\0" + name)
# For each name: the deed, the look, and what the seer does before both.
DEEDS = {
    "flock": (lock(fcntl.flock, "r"), lock(fcntl.flock, "r"), str),
    "flock-written": (lock(fcntl.flock, "w"), lock(fcntl.flock, "r"), str),
    "flock-child": (in_child(lambda name: fcntl.flock(os.open(name, os.O_RDWR), NOW)), lock(fcntl.flock, "r"), str),
    "lockf": (lock(fcntl.lockf, "r+"), lock(fcntl.lockf, "r+"), str),
    "lockf-child": (in_child(lambda name: fcntl.lockf(os.open(name, os.O_RDWR), NOW)), lock(fcntl.lockf, "r+"), str),
    "program": (lambda name: with_file(name, "w", lambda file: file.write("#!/bin/true\n")), lambda name, _: not subprocess.call("./" + name), str),
    "closed": (lambda name: open(name, "w").close(), lambda _, events: events.read(64), watch),
    "mapped": (write_through_memory, lambda name, _: open(name).read() == "new", str),
    "writer": (lambda name: open(name + "p", "w").close(), lambda _, pipe: pipe.read(1) == b"", fifo),
    "reader": (lambda name: fifo(name).close(), has_no_reader, str),
    "port": (port, port, str),
    "abstract": (abstract, abstract, str),
}
trials = [(str(number), kind) for number, kind in enumerate(rounds * [*DEEDS])]


def see():
    missed = []
    for name, kind in trials:
        _, look, prepare = DEEDS[kind]
        prepared = prepare(name)
        os.write(asked[1], b".")
        signal.sigwait([signal.SIGUSR1]) if by_signal else os.read(done[0], 1)
        try:
            assert look(name, prepared)
        except (OSError, AssertionError):
            missed.append(kind)
    for kind in sorted({*missed}):
        print(kind, missed.count(kind), flush=True)


def do():
    for name, kind in trials:
        os.read(asked[0], 1)
        DEEDS[kind][0](name)
        os.kill(children[0], signal.SIGUSR1) if by_signal else os.write(done[1], b".")


for name, _ in trials:
    with_file(name, "w", lambda file: file.write("old"))
    os.chmod(name, 0o755)
begin, asked, done = os.pipe(), os.pipe(), os.pipe()
by_signal, children = "BY_SIGNAL" in os.environ, []
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
for part, node in (see, nodes[1]), (do, nodes[0]):
    if not (child := os.fork()):
        os.read(begin[0], 1)
        sys.exit(part())
    children.append(child)
    if node != "-":
        subprocess.run(["migrate", str(child), node], stdout=subprocess.DEVNULL, check=True)
os.write(begin[1], b"..")
assert not os.wait()[1] and not os.wait()[1]
