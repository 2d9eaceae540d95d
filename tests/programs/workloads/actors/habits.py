"""habits.py SEED TURNS [NODES]: a parent and its workers take turns with one tree of files, and the parent prints each result.

A host answers ahead of home when a program does the same to many files. So each turn repeats a random habit, and breaks it now and
then. With NODES, workers move among these while they work. The same seed gives the same lines, wherever they run. The working
directory has to be empty.
"""
import errno, os, pickle, random, stat, subprocess, sys, time, zlib

seed, turns, nodes = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]
WORKERS, FILES, FOLDERS = 2, 20, ["a", "b", "c", "a/s", "b/s"]
# Times below this one were set by the program.
LONG_AGO = 10**6
dice, calls, held, held_folders = random.Random(), [], [], []


def call(weight):
    return lambda function: calls.extend([function] * weight) or function


def text():
    return dice.randbytes(dice.choice([7, 7, 100, 100, 5000, 70000]))


def brief(data):
    return len(data), zlib.crc32(data)


def facts(found):
    size = not stat.S_ISDIR(found.st_mode) and found.st_size
    return oct(found.st_mode), found.st_nlink, size, found.st_mtime < LONG_AGO and found.st_mtime


def any_name(folder=None):
    return f"{folder or dice.choice(FOLDERS)}/f{dice.randrange(FILES)}"


def other(name):
    used.append(any_name(dice.choice([None, os.path.dirname(name)])))
    return used[-1]


def with_file(name, flags, act):
    file = os.open(name, flags, 0o644)
    try:
        return act(file)
    finally:
        os.close(file)


def one_of(files):
    used.append(dice.choice(files or [-1]))
    return used[-1]


def keep(files, file):
    files.append(file)
    if len(files) > 4:
        os.close(files.pop(0))
    return file


@call(8)
def write(name):
    return with_file(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, lambda file: os.write(file, text()))


@call(3)
def unpack(name):
    fill = lambda file: (os.write(file, text()), os.utime(file, (5, 5)), os.chmod(file, 0o640))
    return with_file(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, fill)


@call(3)
def replace(name):
    return write(name + ".new"), os.rename(name + ".new", name)


@call(2)
def append(name):
    return with_file(name, os.O_WRONLY | os.O_APPEND, lambda file: os.write(file, text()))


@call(3)
def patch(name):
    return with_file(name, os.O_RDWR, lambda file: os.pwrite(file, dice.randbytes(4), 1))


@call(1)
def cut(name):
    os.truncate(name, dice.choice([0, 7, 100, 6000]))


@call(8)
def read(name):
    return with_file(name, os.O_RDONLY, lambda file: brief(os.read(file, 1 << 20)))


@call(1)
def copy(name):
    def onto(target):
        return with_file(name, os.O_RDONLY, lambda source: os.copy_file_range(source, target, 1 << 20))

    return with_file(other(name), os.O_WRONLY | os.O_CREAT | os.O_TRUNC, onto)


@call(6)
def look(name):
    return facts(os.lstat(name))


@call(1)
def check(name):
    return os.access(name, os.X_OK), os.access(name, os.W_OK)


@call(2)
def change_mode(name):
    os.chmod(name, [0o600, 0o644, 0o755, 0o444][whim % 4])


@call(2)
def date(name):
    os.utime(name, (whim % 3 + 5,) * 2)


@call(1)
def label(name):
    return os.setxattr(name, "user.label", dice.randbytes(3)) if whim % 2 else os.getxattr(name, "user.label")


@call(3)
def remove(name):
    os.unlink(name)


@call(2)
def rename(name):
    os.rename(name, other(name))


@call(2)
def link(name):
    os.link(name, other(name))


@call(1)
def point(name):
    return os.symlink("../" + other(name), name) if whim % 2 else os.readlink(name)


@call(1)
def list_folder(name):
    return brief(str(sorted((entry.name, entry.is_symlink()) for entry in os.scandir(os.path.dirname(name)))).encode())


@call(3)
def hold(name):
    return keep(held, os.open(name, dice.choice([os.O_RDONLY, os.O_RDONLY, os.O_RDWR])))


@call(4)
def read_held(_):
    file = one_of(held)
    return {brief(os.pread(file, 1 << 17, 0)) for _ in range(dice.choice([1, 1, 1, 50]))}


@call(1)
def go_on_reading(_):
    return brief(os.read(one_of(held), 5))


@call(2)
def write_held(_):
    return os.pwrite(one_of(held), text(), dice.choice([0, 3, 4090]))


@call(2)
def describe_held(_):
    return facts(os.fstat(one_of(held)))


@call(1)
def hold_folder(name):
    return keep(held_folders, os.open(os.path.dirname(name), os.O_RDONLY))


@call(1)
def look_in_held(name):
    return facts(os.lstat(os.path.basename(name), dir_fd=one_of(held_folders)))


def attempt(function, *names):
    global used
    used = [*names]
    try:
        result = function(*names)
    except OSError as error:
        result = errno.errorcode[error.errno]
    return f"{function.__name__}{used}: {result}"


def take_turn(turn):
    global whim
    dice.seed(seed << 32 | turn)
    whim, folder, habit = dice.randrange(60), dice.choice(FOLDERS), dice.sample(calls, dice.choice([1, 1, 1, 2, 3]))
    # Home watches a folder again after a rest.
    time.sleep(0.11 * (dice.random() < 0.05) * bool(nodes))
    if dice.random() < 0.04:
        one, another = dice.sample(FOLDERS, 2)
        yield from (attempt(os.rename, *pair) for pair in [(one, "spare"), (another, one), ("spare", another), ("spare", one)])
    if os.path.isdir(folder) and dice.random() < 0.3:
        names = sorted(os.listdir(folder))
        if dice.random() < 0.3:
            yield from (attempt(remove, f"{folder}/{name}") for name in names)
            yield attempt(os.rmdir, folder)
    if not os.path.isdir(folder):
        yield attempt(os.makedirs, folder)
        habit = [dice.choice([write, unpack, replace])]
    breaks = dice.choice([0, 0.05, 0.3])
    for number in range(dice.choice([1, 3, FILES, FILES])):
        name = f"{folder}/f{number}"
        yield from (attempt(function, name) for function in habit)
        while dice.random() < breaks:
            yield attempt(dice.choice(calls), dice.choice([name, name, any_name(folder), any_name()]))
    yield from (attempt(function, name) for function in [*dice.sample(calls, 2), read_held])


def pipe():
    return [open(end, mode) for end, mode in zip(os.pipe(), ["rb", "wb"])]


def send(to, message):
    pickle.dump(message, to[1])
    to[1].flush()


orders, results, workers = [pipe() for _ in range(WORKERS)], pipe(), []
for ours, _ in orders:
    workers.append(os.fork())
    if not workers[-1]:
        while turn := pickle.load(ours):
            send(results, [*take_turn(turn)])
        os._exit(0)
order, moves, who, move = random.Random(seed), random.Random(seed), 0, None
for turn in range(1, turns):
    if nodes and (turn <= WORKERS or turn % 25 == 0):
        move and move.wait()
        manner = moves.choice([[], [], ["--stop"]])
        move = subprocess.Popen(["migrate", *manner, str(workers[turn % WORKERS]), moves.choice(nodes)], stdout=sys.stderr)
    who = order.choice([who] * 3 + [*range(WORKERS + 1)])
    if who < WORKERS:
        send(orders[who], turn)
    for line in pickle.load(results[0]) if who < WORKERS else take_turn(turn):
        print(turn, who, line)
move and move.wait()
for theirs in orders:
    send(theirs, 0)
    os.wait()
