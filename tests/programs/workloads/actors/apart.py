"""apart.py SEED STEPS [NODES]: a parent and its workers make calls at random, one at a time, and the parent prints each result.

They use files, pipes and locks that they have in common. With NODES, the parent moves single workers among these now and then. The
same seed gives the same lines, wherever they run. It works in its working directory, which has to be empty.
"""
import errno, fcntl, os, random, select, stat, struct, subprocess, sys, termios, zlib

seed, steps, nodes = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]
WORKERS, NAMES = 3, ["a", "b", "c", "d/a", "d/b", "e/a"]
dice, calls, own = random.Random(), [], []
os.mkdir("d")
MODES = [("a", os.O_RDWR), ("a", os.O_RDONLY), ("b", os.O_WRONLY), ("b", os.O_RDWR | os.O_APPEND)]
inherited = [os.open(name, flags | os.O_CREAT) for name, flags in MODES] + [os.open(".", os.O_RDWR | os.O_TMPFILE)]
pipe = os.pipe2(os.O_NONBLOCK)


def call(weight):
    return lambda function: calls.extend([function] * weight)


def file():
    used.append(dice.choice(inherited + own))
    return used[-1]


def name():
    used.append(dice.choice(NAMES))
    return used[-1]


def text():
    return dice.randbytes(dice.choice([1, 8, 200, 5000]))


def brief(data):
    return len(data), zlib.crc32(data)


def facts(found):
    return oct(found.st_mode), found.st_nlink, stat.S_ISREG(found.st_mode) and found.st_size


@call(4)
def open_file():
    """Such a file is not opened for appending: away, its position would lack the bytes that others have appended."""
    flags = dice.choice([os.O_RDONLY, os.O_RDWR, os.O_RDWR]) | dice.choice([0, 0, os.O_TRUNC, os.O_EXCL])
    if len(own) > 3:
        os.close(own.pop(0))
    own.append(os.open(name(), flags | os.O_CREAT))
    return own[-1], oct(flags)


@call(8)
def write():
    return os.write(file(), text())


@call(8)
def read():
    return brief(os.read(file(), dice.choice([8, 50, 9000])))


@call(3)
def write_at():
    return os.pwrite(file(), text(), dice.choice([0, dice.randrange(9000)]))


@call(3)
def read_at():
    return brief(os.pread(file(), 9000, dice.choice([0, dice.randrange(9000)])))


@call(6)
def seek():
    used.append(dice.choice([(0, 0), (0, 1), (-5, 1), (0, 2), (dice.randrange(9000), 0)]))
    return os.lseek(file(), *used[0])


@call(2)
def copy():
    """Like cat, it looks at both files first."""
    ends = file(), file()
    return os.path.sameopenfile(*ends) or os.copy_file_range(*ends, 99, 0)


@call(2)
def cut():
    os.ftruncate(file(), dice.randrange(9000))


@call(3)
def describe():
    return facts(os.fstat(file()))


@call(3)
def lock():
    fcntl.flock(dice.choice(inherited), dice.choice([fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN]) | fcntl.LOCK_NB)


@call(3)
def lock_range():
    fcntl.lockf(inherited[-1], dice.choice([fcntl.LOCK_SH | 4, fcntl.LOCK_EX | 4, fcntl.LOCK_UN]), dice.randrange(3), dice.randrange(5))


@call(4)
def read_whole():
    with open(name(), "rb") as whole:
        return brief(whole.read())


@call(3)
def write_whole():
    with open(name(), dice.choice(["wb", "ab"])) as whole:
        return whole.write(text())


@call(4)
def look_up():
    return facts(os.stat(name()))


@call(2)
def list_folder():
    return sorted(os.listdir(dice.choice(".de")))


@call(3)
def change_name():
    used.append(dice.choice(["rename", "link", "unlink"]))
    getattr(os, used[0])(*[name(), name()][used[0] == "unlink" :])


@call(1)
def rename_folder():
    os.rename(*dice.sample("de", 2))


@call(1)
def change_mode():
    os.chmod(name(), dice.choice([0o600, 0o644, 0o755]))


@call(3)
def feed():
    return os.write(pipe[1], dice.randbytes(20))


@call(4)
def drain():
    return brief(os.read(pipe[0], dice.choice([1, 50])))


@call(3)
def poll():
    return select.select([pipe[0]], [], [], 0)[0], fcntl.ioctl(pipe[0], termios.FIONREAD, bytes(4))


def act(step):
    global used
    dice.seed(seed << 32 | step)
    function, used = dice.choice(calls), []
    try:
        result = function()
    except OSError as error:
        result = errno.errorcode[error.errno]
    return f"{function.__name__}{used}: {result}"


orders, results, workers = [os.pipe() for _ in range(WORKERS)], os.pipe(), []
for ours, _ in orders:
    workers.append(os.fork())
    if not workers[-1]:
        while step := struct.unpack("I", os.read(ours, 4))[0]:
            os.write(results[1], act(step).encode())
        os._exit(0)
turns, moves, who = random.Random(seed), random.Random(seed), 0
for step in range(1, steps):
    if nodes and (step <= WORKERS or step % 100 == 0):
        manner = moves.choice([[], ["--stop"]])
        subprocess.run(["migrate", *manner, str(workers[step % WORKERS]), moves.choice(nodes)], stdout=sys.stderr, check=True)
    who = turns.choice([who] * 4 + [*range(WORKERS + 1)])
    if who < WORKERS:
        os.write(orders[who][1], struct.pack("I", step))
    print(step, who, os.read(results[0], 4096).decode() if who < WORKERS else act(step))
for _, theirs in orders:
    os.write(theirs, bytes(4))
    os.wait()
