"""news.py SEED TRIALS [NODE [NODE]]: one process gets to know a small tree, another one changes it and says so, and the first one at once uses it.

Each line has a random choice of these steps, the results and the tree. With NODEs the two processes run there, and the lines have to be
the same. Each trial gets a new tree, as a host remembers nothing of one that has just changed. The working directory has to be empty.
"""
import errno, fcntl, multiprocessing, os, random, select, signal, socket, subprocess, sys

FILE, NEW, FOLDER, LINK = "to-one/file", "to-one/new", "to-one/folder", "to-one/link"
# With each of these, a host answers other questions by itself.
HABITS = """[(get(FILE), os.listdir(FOLDER), os.readlink(LINK), os.path.exists(NEW)) for _ in range(2)]
[facts(name) for name in 20 * [FILE, FOLDER]], os.access(FILE, os.X_OK), os.listxattr(FILE)
[get(f"{at}/{name}") for at, _, names in os.walk(".") for name in names if name != "link"]
[os.pread(held, 9, 0) for _ in range(70)]
[os.path.exists(f"to-one/{n}") for n in range(3)]
[(put(FILE, "own"), get(FILE)) for _ in range(2)]
put(NEW, "own"), get(NEW), os.unlink(NEW)
[put(f"to-one/{n}", "") for n in range(11)]
[os.unlink(f"to-one/{name}") for name in os.listdir("to-one") if name.startswith("x")]
[facts(f"to-one/x{n}") for n in range(7)], facts(FILE), [os.chmod(f"to-one/x{n}", 0o600) for n in range(7)]
os.rename(FILE, NEW), os.rename(NEW, FILE)""".splitlines()
CHANGES = """os.rename("one", "old"), os.rename("other", "one")
os.rename("one", "other/old")
os.rename("to-other", "to-one")
os.chmod("one", 0o600)
os.chmod("one", 0o500)
os.rename("other/file", FILE), os.rename("other/link", LINK)
os.rename(FILE, NEW), os.rename(FOLDER, "other/old"), os.unlink(LINK)
os.rename(FILE, "old"), os.rename(FOLDER, FILE), os.rename("old", FOLDER)
os.unlink(FILE), os.rmdir(FOLDER)
put(NEW, "theirs"), put(FOLDER + "/below", "")
os.mkdir(NEW)
put(FILE, "longer")
put(FILE, "X", 0)
os.truncate(FILE, 2)
os.link(FILE, "other/second"), put("other/second", "more", os.O_APPEND)
os.chmod(FILE, 0o500), os.chmod(FOLDER, 0o100)
os.chmod(FILE, 0o200)
os.utime(FILE, (5, 5)), os.utime(FOLDER, (5, 5))
os.setxattr(FILE, "user.theirs", b"")""".splitlines()
CALLS = """get(FILE)
get(NEW)
facts(FILE)
facts(FOLDER)
facts(FILE + "/.")
facts(held)
os.pread(held, 9, 0)
os.lseek(held, 0, os.SEEK_END)
with_file(FILE, os.O_PATH, facts)
sorted(os.listdir("to-one"))
os.listdir(FOLDER)
os.readlink(LINK)
os.access(FILE, os.X_OK)
os.listxattr(FILE)
put(FILE, "written")
put(FILE, "Y", 0)
put(FILE, "end", os.O_APPEND)
put(NEW, "made")
put(FILE, "alone", os.O_CREAT | os.O_EXCL)
os.truncate(FILE, 1)
os.chmod(FILE, 0o700)
os.fchmod(held, 0o640)
os.setxattr(FILE, "user.label", b"")
os.unlink(FILE)
os.rename(FILE, NEW)
os.rename("other/old", "back")
os.link(FILE, "second")
os.symlink("anywhere", LINK)
os.mkfifo("to-one/fifo")
os.mkdir(FOLDER)
os.mkdir(FOLDER + "/below")
os.rmdir(FOLDER)""".splitlines()
# How the change is told, and how it is heard.
WAYS = [
    ('os.write(news[1], b".")', "os.read(news[0], 1)"),
    ("os.kill(children[0], signal.SIGUSR1)", "signal.sigwait([signal.SIGUSR1])"),
    ('put("done", "")', 'os.path.exists("done")'),
    ('os.write(news[1], b".")', "select.select(news[:1], [], [], 0)[0] and os.read(news[0], 1)"),
    ('sockets[1].send(b".")', "sockets[0].recv(1)"),
    ("semaphore.release()", "semaphore.acquire()"),
    ('put("log", ".", os.O_APPEND)', 'get("log")'),
    ("os.close(lock)", 'not with_file("lock", os.O_RDWR, lambda file: fcntl.flock(file, fcntl.LOCK_EX))'),
    ("os.close(lock)", 'not with_file("lock", os.O_RDWR, lambda file: fcntl.lockf(file, fcntl.LOCK_EX))'),
]


def with_file(name, flags, act):
    file = os.open(name, flags, 0o644)
    try:
        return act(file)
    finally:
        os.close(file)


def put(name, text, flags=os.O_CREAT | os.O_TRUNC):
    return with_file(name, os.O_WRONLY | flags, lambda file: os.write(file, text.encode()))


def get(name):
    return with_file(name, os.O_RDONLY, lambda file: os.read(file, 99))


def facts(name):
    found = os.stat(name)
    return oct(found.st_mode), found.st_nlink, found.st_size, found.st_mtime == 5


def attempt(code, **names):
    try:
        return eval(code, globals(), names)
    except OSError as error:
        return errno.errorcode[error.errno]


def make_tree():
    for folder in "one", "other":
        os.makedirs(f"{folder}/folder")
        put(f"{folder}/file", folder)
        os.symlink("to " + folder, f"{folder}/link")
        os.symlink(folder, f"to-{folder}")
    for name in "log", "lock", "other/new", *(f"one/x{n}" for n in range(7)):
        put(name, "")


def tree():
    names = sorted(f"{at}/{name}" for at, *kinds in os.walk(".") for kind in kinds for name in kind)
    return [(name, os.path.isfile(name) and attempt(DESCRIBE, name=name)) for name in names]


def use(is_maker, habits, _, way, calls):
    global held
    if is_maker:
        make_tree()
    held = os.open(FILE, os.O_RDONLY)
    for habit in habits:
        attempt(HABITS[habit])
    calls = [compile(call, "", "eval") for call in calls]
    os.write(begin[1][1], b".")
    os.read(news[0], 1)
    while not eval(WAYS[way][1]):
        pass
    found = [attempt(call) for call in calls]
    os.close(held)
    os.write(results[1], repr(found).encode())


def change(_is_maker, _habits, what, way, _calls):
    global lock
    if "lock" in WAYS[way][0]:
        lock = os.open("lock", os.O_RDWR)
        (fcntl.flock if "flock" in WAYS[way][1] else fcntl.lockf)(lock, fcntl.LOCK_EX)
    os.write(news[1], b".")
    attempt(CHANGES[what])
    eval(WAYS[way][0])


DESCRIBE = compile("facts(name), get(name), sorted(os.listxattr(name))", "", "eval")
dice = random.Random(int(sys.argv[1]))
some = lambda things: dice.sample(things, dice.choice([1, 2]))
trials = [
    (dice.random() < 0.2, some(8 * [0] + [*range(len(HABITS))]), dice.randrange(dice.choice([3, len(CHANGES)])), dice.randrange(dice.choice([1, len(WAYS)])), some(CALLS) + some(CALLS[:8]))
    for _ in range(int(sys.argv[2]))
]
top, begin, news, results, children = os.getcwd(), [os.pipe(), os.pipe()], os.pipe(), os.pipe(), []
sockets, semaphore = socket.socketpair(), multiprocessing.Semaphore(0)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
for part, (turn, _), own in zip([use, change], begin, sockets):
    if not (child := os.fork()):
        sockets[part is use].close()
        for number, trial in enumerate(trials):
            os.read(turn, 1)
            os.chdir(f"{top}/{number}")
            part(*trial)
        os.read(turn, 1)
        os._exit(0)
    children.append(child)
    own.close()
for child, node in zip(children, sys.argv[3:]):
    subprocess.run(["migrate", str(child), node], stdout=sys.stderr, check=True)
for number, trial in enumerate(trials):
    os.mkdir(f"{top}/{number}")
    os.chdir(f"{top}/{number}")
    if not trial[0]:
        make_tree()
    os.write(begin[0][1], b".")
    print(number, trial, os.read(results[0], 4096).decode(), tree(), sep="\t")
for _, turn in begin:
    os.write(turn, b".")
    os.wait()
