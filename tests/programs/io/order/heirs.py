"""heirs.py ROUNDS [NODE]: a child takes things and ends in some way. Its parent waits for it, and at once takes the same things.

Prints each thing that was not free, and how often. With NODE, the child moves there. The working directory has to be empty.
"""
import collections, fcntl, itertools, os, signal, socket, subprocess, sys, threading, time

NOW = fcntl.LOCK_EX | fcntl.LOCK_NB


def locked(how):
    file = open(f"{how.__name__}{number}", "w")
    return how(file, NOW) or file


def listener(family, address):
    server = socket.socket(family)
    server.bind(address)
    return server.listen() or server


THINGS = {
    "flock": lambda: locked(fcntl.flock),
    "lockf": lambda: locked(fcntl.lockf),
    "port": lambda: listener(socket.AF_INET, ("127.0.0.1", 10000 + number)),
    "abstract": lambda: listener(socket.AF_UNIX, f"\0{number}"),
}


def write_for_ever():
    log = os.open(f"log{number}", os.O_WRONLY)
    while os.write(log, b"."):
        time.sleep(0.0001)


def be_child():
    if family == "with a child" and not os.fork():
        os.execvp("sleep", ["sleep", "999"])
    things = [take() for take in THINGS.values() if when == "before"]
    os.write(up[1], b".")
    os.read(down[0], 1)
    things += [take() for take in THINGS.values() if when == "after"]
    # Home answers these after the last work of the move. A kill of a frozen deputy is told to the parent at once.
    for _ in range(3):
        time.sleep(0.01)
        fcntl.flock(things[0], NOW)
    for work in write_for_ever, lambda: os.read(queue[0], 1):
        threading.Thread(target=work).start()
    os.write(up[1], b".")
    os.read(down[0], 1)
    os._exit(0)


def not_free():
    length = os.stat(f"log{number}").st_size
    os.write(queue[1], b"..")
    for name, take in THINGS.items():
        try:
            take()
        except OSError:
            yield name
    time.sleep(0.03)
    yield from ["log"] * (os.stat(f"log{number}").st_size != length) + ["queue"] * (os.read(queue[0], 2) != b"..")


missed = collections.Counter()
ways = itertools.product(range(int(sys.argv[1])), ["exit", "SIGTERM", "SIGKILL"], ["alone", "with a child"], ["before", "after"])
for number, (_, end, family, when) in enumerate(ways):
    up, down, queue = os.pipe(), os.pipe(), os.pipe()
    open(f"log{number}", "w").close()
    if not (child := os.fork()):
        os.setpgrp()
        be_child()
    os.read(up[0], 1)
    for node in sys.argv[2:]:
        subprocess.run(["migrate", str(child), node], stdout=subprocess.DEVNULL, check=True)
    os.write(down[1], b".")
    os.read(up[0], 1)
    time.sleep(0.02)
    os.write(down[1], b".") if end == "exit" else os.kill(child, signal.Signals[end])
    os.waitpid(child, 0)
    missed.update(f"{end}, {family}, {thing} {when} the move" for thing in not_free())
    if family != "alone":
        os.killpg(child, signal.SIGKILL)
    for pipe_end in *up, *down, *queue:
        os.close(pipe_end)
for what, count in sorted(missed.items()):
    print(what, count)
