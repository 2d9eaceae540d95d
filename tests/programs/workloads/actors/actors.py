"""actors.py SEED STEPS: a family of processes makes calls of many kinds at random, one at a time, and prints each result.

The same seed gives the same lines, wherever the family runs. It works in its working directory, which has to be empty.
"""
import ctypes, errno, fcntl, json, mmap, os, random, resource, select, signal, socket, stat, struct, sys, termios
from concurrent.futures import ThreadPoolExecutor

ACTORS, NAMES = 5, ["a", "b", "c", "d/a", "d/b"]
# Descriptors: those that come and go, those that epolls watch, the pipes to and from each actor, and the ends of other pipes.
SLOTS, WATCHED, CHANNELS, SPARES = range(20, 40), range(40, 44), 50, range(100, 116)
SIGNALS = [signal.SIGUSR1, signal.SIGHUP, signal.SIGCHLD, signal.SIGPIPE, 40, 41]
# Flags that tell only how a file was found, `O_LARGEFILE` among them. A move may add these.
OF_OPENING = os.O_NOFOLLOW | os.O_TMPFILE | 0o100000
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = libc.syscall.restype = ctypes.c_long
script, calls, maps, timers, pool = os.path.abspath(sys.argv[0]), [], [], [], []
me = {"number": 0, "director": os.getpid(), "top": os.getcwd(), "kinds": {}}
dice = random.Random()


def system(number, *words):
    result = libc.syscall(*(ctypes.c_long(word) if isinstance(word, int) else word for word in (number, *words)))
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result


def call(weight):
    return lambda function: calls.extend([function] * weight)


def pick(*kinds):
    """A descriptor, nearly always of one of these kinds."""
    fitting = [int(fd) for fd, kind in sorted(me["kinds"].items()) if not kinds or kind.startswith(kinds)]
    me["fd"] = dice.choice(fitting if fitting and dice.random() < 0.98 else [19] if kinds else SLOTS)
    return me["fd"]


def keep(kind, *fds):
    slots = dice.sample(SLOTS, len(fds))
    for fd, slot in zip(fds, slots):
        os.dup2(fd, slot, inheritable=dice.random() < 0.8)
        os.close(fd)
        me["kinds"][str(slot)] = kind
    return slots


def path():
    return os.path.join(me["top"], dice.choice(NAMES))


def text():
    return dice.randbytes(dice.choice([1, 8, 8, 30, 200, 5000]))


def brief(data):
    return len(data), sum(data), data[:4].hex()


def who(pid):
    return me["pids"].index(pid) if pid in me["pids"] else min(pid, 1) * 99


def to_lock():
    """A file that nobody maps. After a move, a mapping may hold another open file than before, and with it other locks."""
    return me["fd"] if me["kinds"].get(str(pick("file"))) == "file" else 19


def as_socket(act, kind="socket"):
    end = socket.socket(fileno=pick(kind))
    try:
        return act(end)
    finally:
        end.detach()


@call(6)
def open_file():
    flags = dice.choice([os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_RDWR]) | os.O_CREAT
    kind, name = dice.choice([("file", path())] * 5 + [("file to map", me["top"] + "/m")])
    return keep(kind, os.open(name, flags | dice.choice([0, 0, 0, os.O_APPEND, os.O_TRUNC, os.O_EXCL])))


@call(1)
def open_folder():
    return keep("folder", os.open(me["top"] + "/list", os.O_RDONLY))


@call(1)
def make_memfd():
    return keep("memfd", os.memfd_create("m", os.MFD_ALLOW_SEALING))


@call(3)
def make_pipe():
    """Both ends stay open for ever: a pipe of home's shows only after a moment that its other end was closed."""
    if libc.fcntl(SPARES[-1], fcntl.F_GETFD) < 0:
        ends = os.pipe2(os.O_NONBLOCK | dice.choice([0, 0, 0, os.O_DIRECT]))
        return [fcntl.fcntl(end, fcntl.F_DUPFD, SPARES[0]) for end in ends], keep("pipe", *ends)
    return keep("pipe", os.dup(dice.choice(SPARES)))


@call(1)
def open_fifo():
    return keep("fifo", os.open(me["top"] + "/fifo", dice.choice([os.O_RDONLY, os.O_WRONLY, os.O_RDWR]) | os.O_NONBLOCK))


@call(3)
def make_pair():
    kind = dice.choice([socket.SOCK_STREAM, socket.SOCK_DGRAM])
    return kind, keep("socket", *(end.detach() for end in socket.socketpair(type=kind | socket.SOCK_NONBLOCK)))


@call(1)
def make_eventfd():
    return keep("eventfd", os.eventfd(dice.randrange(3), os.EFD_NONBLOCK | dice.choice([0, os.EFD_SEMAPHORE])))


@call(1)
def make_signalfd():
    return keep("signalfd", system(289, -1, struct.pack("Q", 1 << dice.choice(SIGNALS) - 1), 8, os.O_NONBLOCK))


@call(1)
def make_epoll():
    return keep("epoll", system(291, 0))


@call(3)
def close():
    me["kinds"].pop(str(pick()), None)
    os.close(me["fd"])


@call(2)
def duplicate():
    copy = os.dup(pick())
    return keep(me["kinds"][str(me["fd"])], copy)


@call(9)
def write():
    return os.write(pick("file", "memfd", "pipe", "fifo"), text())


@call(6)
def send():
    """A socket with an unread error and unread datagrams would keep the family from coming home."""
    return as_socket(lambda end: (end.send(text()), end.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)))


@call(12)
def read():
    return brief(os.read(pick("file", "memfd", "pipe", "fifo", "socket", "eventfd"), dice.choice([8, 50, 9000])))


@call(3)
def count_up():
    return os.write(dice.choice([pick("eventfd"), *WATCHED]), struct.pack("Q", 2))


@call(2)
def count_down():
    return os.read(dice.choice(WATCHED), 8)


@call(4)
def seek():
    return os.lseek(pick("file", "memfd"), *dice.choice([(0, 1), (0, 1), (0, 2), (dice.randrange(9000), 0)]))


@call(2)
def cut():
    os.ftruncate(pick("file", "memfd"), dice.randrange(9000))


@call(2)
def transfer():
    # A pipe would have the file's own pages, and show later changes of these.
    target, source = pick("file", "memfd"), pick("file", "memfd", "pipe")
    try:
        return os.splice(source, target, 99, flags=2) if dice.randrange(2) else os.sendfile(target, source, None, 99)
    except OSError:
        # Which of several errors is told is left open, and whether a source at its end comes first.
        return 0


@call(4)
def describe():
    found = os.fstat(pick())
    flags = [fcntl.fcntl(me["fd"], command) & ~OF_OPENING for command in (fcntl.F_GETFD, fcntl.F_GETFL)]
    # Away, these two look like empty files.
    is_alike = me["kinds"][str(me["fd"])] not in ("queue", "inotify")
    return is_alike and (oct(found.st_mode), found.st_nlink, stat.S_ISREG(found.st_mode) and found.st_size), flags


@call(2)
def set_flags():
    flags = fcntl.fcntl(pick("file", "memfd"), fcntl.F_GETFL)
    fcntl.fcntl(me["fd"], fcntl.F_SETFL, flags ^ dice.choice([os.O_APPEND, os.O_NONBLOCK]))


@call(4)
def poll():
    polls = select.poll()
    polls.register(pick("pipe", "fifo", "socket", "eventfd", "signalfd", "epoll", "listener", "pidfd"), 0x2007)
    return polls.poll(0)


@call(2)
def waiting_bytes():
    reads = fcntl.fcntl(pick("pipe", "fifo", "socket", "file"), fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
    return reads and fcntl.ioctl(me["fd"], termios.FIONREAD, bytes(4))


@call(1)
def size_pipe():
    return fcntl.fcntl(pick("pipe"), *dice.choice([(fcntl.F_GETPIPE_SZ,), (fcntl.F_SETPIPE_SZ, 1 << 17)]))


@call(1)
def seal():
    return fcntl.fcntl(pick("memfd"), *dice.choice([(fcntl.F_GET_SEALS,), (fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)]))


@call(2)
def list_folder():
    room = ctypes.create_string_buffer(32)
    return system(217, pick("folder"), room, 32) and room.raw[19:].split(b"\0")[0]


@call(1)
def change_names():
    dice.choice([lambda: os.unlink(path()), lambda: os.rename(path(), path()), lambda: os.link(path(), path())])()


@call(1)
def enter():
    dice.choice([lambda: os.chdir(me["top"] + dice.choice(["", "/d"])), lambda: os.fchdir(pick("folder")), int])()
    return os.path.relpath(os.getcwd(), me["top"])


@call(3)
def flock():
    fcntl.flock(to_lock(), dice.choice([fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN]) | fcntl.LOCK_NB)


@call(6)
def lock():
    command = dice.choice([fcntl.F_SETLK, fcntl.F_SETLK, fcntl.F_OFD_SETLK, fcntl.F_GETLK, fcntl.F_OFD_GETLK])
    wanted = dice.choice([fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_WRLCK, fcntl.F_UNLCK]), 0, dice.randrange(6), dice.randrange(3), 0
    # Which of several locks is in the way is left open.
    return command, wanted, struct.unpack("hhqqq", fcntl.fcntl(to_lock(), command, struct.pack("hhqqq", *wanted)))[0] == fcntl.F_UNLCK


@call(1)
def shut_down():
    as_socket(lambda end: end.shutdown(dice.randrange(3)))


@call(2)
def peek():
    return as_socket(lambda end: brief(end.recv(99, socket.MSG_PEEK)))


@call(2)
def option():
    name = dice.choice([socket.SO_PASSCRED, socket.SO_KEEPALIVE, socket.SO_RCVBUF])
    return name, as_socket(lambda end: (end.getsockopt(1, name), end.setsockopt(1, name, dice.choice([0, 150_000]))))


def address():
    """A family and one of the job's addresses in it."""
    number, tag = dice.randrange(2), me["director"]
    internet = socket.AF_INET, (f"127.{tag >> 16 & 255}.{tag >> 8 & 255}.{tag & 255}", 20000 + number)
    return dice.choice([(socket.AF_UNIX, f"{me['top']}/s{number}"), (socket.AF_UNIX, f"\0{tag}-{number}"), internet])


def keep_socket(kind, end):
    end.setblocking(False)
    if (end.family, end.type) == (socket.AF_INET, socket.SOCK_STREAM):
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return int(end.family), int(end.type), keep(kind, end.detach())


@call(2)
def serve_at():
    (family, name), kind = address(), dice.choice([socket.SOCK_STREAM, socket.SOCK_DGRAM])
    with socket.socket(family, kind) as end:
        if family == socket.AF_UNIX and os.path.exists(name.strip("\0")):
            os.unlink(name)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == socket.SOCK_STREAM)
        end.bind(name)
        kind == socket.SOCK_STREAM and end.listen(99)
        return keep_socket("listener" if kind == socket.SOCK_STREAM else "socket", end)


@call(4)
def connect():
    family, name = address()
    with socket.socket(family, dice.choice([socket.SOCK_STREAM, socket.SOCK_STREAM, socket.SOCK_DGRAM])) as end:
        end.connect(name)
        return keep_socket("socket", end)


@call(6)
def accept():
    return keep_socket("socket", as_socket(lambda listener: listener.accept()[0], "listener"))


@call(1)
def pass_descriptor():
    there, here = socket.socketpair()
    with there, here:
        socket.send_fds(there, [b"x"], [pick()])
        return keep(me["kinds"][str(me["fd"])], *socket.recv_fds(here, 1, 1)[1])


@call(1)
def make_timer():
    return keep("timer", system(283, dice.choice([0, 1, 7]), os.O_NONBLOCK))


@call(2)
def set_timer():
    old = ctypes.create_string_buffer(32)
    system(286, pick("timer"), 0, struct.pack("4q", dice.randrange(900, 999), 0, dice.choice([0, 900]), 0), old)
    return struct.unpack("4q", old)[0], struct.unpack("4q", old)[2] > 0


@call(1)
def set_alarm():
    left, every = signal.setitimer(dice.randrange(3), dice.choice([0, 900]), dice.randrange(900, 999))
    return left > 0, every


@call(2)
def own_timer():
    """Makes, sets or deletes a POSIX timer. Its clock is that of the wall, of the machine or of CPU time."""
    room = ctypes.create_string_buffer(32)
    if not timers or dice.random() < 0.2:
        system(222, dice.randrange(3), 0, room)
        return timers.append(room.raw[0])
    if dice.random() < 0.2:
        return system(226, timers.pop(dice.randrange(len(timers))))
    system(223, dice.choice(timers), 0, struct.pack("4q", dice.randrange(900, 999), 0, dice.choice([0, 900]), 0), room)
    every, _, left, _ = struct.unpack("4q", room)
    return left > 0 and every


@call(1)
def make_watcher():
    fd = system(294, os.O_NONBLOCK)
    return system(254, fd, (me["top"] + "/d").encode(), 0x3C0), keep("inotify", fd)


@call(2)
def read_events():
    events, found = os.read(pick("inotify"), 9999), []
    while events:
        _, mask, _, length = struct.unpack_from("iIII", events)
        found, events = found + [(mask, events[16 : 16 + length].rstrip(b"\0"))], events[16 + length :]
    return found[-5:]


@call(1)
def open_queue():
    return keep("queue", system(240, b"actors%d" % me["director"], os.O_RDWR | os.O_NONBLOCK, 0, 0))


@call(2)
def use_queue():
    room = ctypes.create_string_buffer(dice.randbytes(4), 8192)
    length = system(242, pick("queue"), room, 4, dice.randrange(3), 0) if dice.randrange(2) else system(243, pick("queue"), room, 8192, 0, 0)
    return length, room.raw[:4]


@call(1)
def count_semaphore():
    system(65, me["semaphore"], struct.pack("Hhh", 0, dice.choice([1, 1, -1, -2]), 0o4000), 1)
    return system(66, me["semaphore"], 0, 12, 0)


@call(1)
def open_place():
    return keep("place", os.open(dice.choice([path(), me["top"] + "/d"]), os.O_PATH))


@call(2)
def use_place():
    found = os.stat(dice.choice(["a", "..", "../a"]), dir_fd=pick("place", "folder"))
    return stat.S_ISREG(found.st_mode) and found.st_size


@call(1)
def read_link():
    name = os.readlink(f"/proc/self/fd/{pick('socket', 'memfd', 'eventfd', 'timer', 'epoll')}")
    return name.split("[")[0]


@call(1)
def open_process():
    return keep("pidfd", os.pidfd_open(dice.choice([pid for pid in me["pids"] if pid])))


@call(1)
def signal_process():
    signal.pidfd_send_signal(pick("pidfd"), dice.choice(SIGNALS))


@call(1)
def open_nameless():
    return keep("file", os.open(me["top"], os.O_TMPFILE | os.O_RDWR, 0o600))


@call(2)
def change_attributes():
    fd, value = pick("file"), dice.randrange(8)
    changes = [lambda: os.fchmod(fd, 0o600 | value), lambda: os.setxattr(fd, "user.a", bytes(value)), lambda: os.fsync(fd)]
    return dice.choice([*changes, lambda: os.getxattr(fd, "user.a"), lambda: os.posix_fallocate(fd, 0, value * 999 + 1)])()


@call(2)
def look_in_proc():
    with open(f"/proc/self/fdinfo/{pick('file', 'memfd')}") as info:
        return info.readline()


@call(1)
def open_again():
    return keep("file", os.open(f"/proc/self/fd/{to_lock()}", dice.choice([os.O_RDONLY, os.O_RDWR])))


@call(4)
def watch():
    events = dice.choice([1, 4, 5]) | dice.choice([0, 0, select.EPOLLONESHOT])
    fd = dice.choice(WATCHED)
    return hex(events), fd, system(233, pick("epoll"), dice.choice([1, 1, 2, 3]), fd, struct.pack("=IQ", events, fd))


@call(3)
def take_events():
    room = ctypes.create_string_buffer(12 * 8)
    count = system(232, pick("epoll"), room, 8, 0)
    return sorted(struct.iter_unpack("=IQ", room.raw[: 12 * count]))


@call(2)
def map_memory():
    fd = dice.choice([-1, pick("file to map", "memfd")])
    flags = dice.choice([mmap.MAP_SHARED, mmap.MAP_SHARED, mmap.MAP_PRIVATE]) | mmap.MAP_ANONYMOUS * (fd < 0)
    maps.append((system(9, 0, 4096, 3, flags, fd, 0), fd >= 0 and flags == mmap.MAP_PRIVATE))
    if len(maps) > 3:
        system(11, maps.pop(dice.randrange(3))[0], 4096)
    return fd, flags


@call(5)
def use_memory():
    """The kernel copies, as a file may have become too short."""
    at, is_copy = dice.choice(maps or [(0, False)])
    room = ctypes.create_string_buffer(dice.randbytes(1), 1)
    here, there = struct.pack("QQ", ctypes.addressof(room), 1), struct.pack("QQ", at, 1)
    # Whether a private mapping shows later changes of its file is left open.
    return is_copy or (system(dice.choice([310, 311]), os.getpid(), here, 1, there, 1, 0), room.raw.hex())


@call(3)
def send_signal():
    pid, number = dice.choice([pid for pid in me["pids"] if pid]), dice.choice(SIGNALS)
    os.kill(pid, number)
    return who(pid), int(number)


@call(3)
def take_signal():
    info = signal.sigtimedwait([dice.choice(SIGNALS)], 0)
    return sorted(map(int, signal.sigpending())), info and (info.si_signo, info.si_code, who(info.si_pid), info.si_status)


@call(1)
def read_signal():
    number, _, code, pid = struct.unpack("IiiI", os.read(pick("signalfd"), 128)[:16])
    return number, code, who(pid)


@call(2)
def settings():
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (dice.randrange(200, 300), limit[1]))
    return limit, os.umask(dice.choice([0o22, 0o27, 0o77])), os.nice(dice.random() < 0.1)


@call(1)
def regroup():
    leader = dice.choice(me["pids"])
    if me["number"]:
        dice.choice([os.setsid, lambda: os.setpgid(0, 0), lambda: os.setpgid(0, leader), int, int])()


@call(2)
def relations():
    other = dice.choice(me["pids"])
    return me["number"] and who(os.getppid()), who(os.getpgid(other)), who(os.getsid(other))


def fork(number):
    if pid := os.fork():
        return pid
    me["number"] = number
    timers.clear()
    pool.clear()
    serve()


def execute():
    os.execv(sys.executable, [sys.executable, "-S", script, "again", json.dumps(me)])


def in_thread(function):
    """The thread stays, so the process has two from then on."""
    if not pool:
        pool.append(ThreadPoolExecutor(1))
    return pool[0].submit(function).result


def serve(first=None):
    """Carries out the orders for this actor."""
    orders, answers = CHANNELS + 4 * me["number"], CHANNELS + 4 * me["number"] + 3
    first and os.write(answers, first)
    while True:
        order, seed, me["pids"] = json.loads(os.read(orders, 4096))
        dice.seed(seed)
        function, me["fd"] = dice.choice(calls), None
        try:
            result = eval(order) if order else (function if seed % 8 else in_thread(function))()
        except OSError as error:
            result = errno.errorcode.get(error.errno)
        said = result if order else f"{function.__name__} {me['fd']} {me['kinds'].get(str(me['fd']))}: {result}"
        os.write(answers, json.dumps(said).encode())


def direct(seed, steps):
    for folder in ["d", "list", *(f"list/{number}" for number in range(20))]:
        os.mkdir(folder)
    os.mkfifo("fifo")
    os.dup2(os.open("fifo", os.O_RDWR), CHANNELS - 1)
    fds = [os.eventfd(0, os.EFD_NONBLOCK) for _ in WATCHED]
    fds += [fd for _ in range(2 * ACTORS) for fd in os.pipe()]
    for fd, number in reversed(list(zip(fds, [*WATCHED, *range(CHANNELS, 99)]))):
        os.dup2(fd, number)
        os.close(fd)
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    me["semaphore"] = system(64, 0, 1, 0o600)
    os.close(system(240, b"actors%d" % me["director"], os.O_RDWR | os.O_CREAT, 0o600, 0))
    pids, parents, zombies, plan = [fork(0)] + [0] * (ACTORS - 1), {}, set(), random.Random(seed)

    def ask(actor, order="", is_answered=True):
        os.write(CHANNELS + 4 * actor + 1, json.dumps([order, plan.getrandbits(32), pids]).encode())
        return is_answered and json.loads(os.read(CHANNELS + 4 * actor + 2, 4096))

    for step in range(steps):
        actor, luck = plan.choice([at for at, pid in enumerate(pids) if pid]), plan.random()
        if actor in zombies:
            if luck > 0.1:
                continue
            said = "is waited for", ask(parents.pop(actor), f"os.waitpid({pids[actor]}, 0)[1]")
            pids[actor] = 0
            zombies.remove(actor)
        elif luck < 0.02 and 0 in pids:
            child = pids.index(0)
            pids[child], parents[child], said = ask(actor, f"fork({child})"), actor, f"makes {child}"
        elif luck > 0.993 and actor and actor not in parents.values():
            ask(actor, f"os._exit({step % 9})", False)
            said = "ends", ask(parents[actor], f"os.waitid(os.P_PID, {pids[actor]}, os.WEXITED | os.WNOWAIT).si_status")
            zombies.add(actor)
        elif 0.5 < luck < 0.503:
            said = ask(actor, "execute()")
        else:
            said = ask(actor)
        print(step, actor, said, flush=True)
    for actor in range(ACTORS):
        ask(actor, "os._exit(0)", False)
    os.wait()
    system(66, me["semaphore"], 0, 0, 0)
    system(241, b"actors%d" % me["director"])


if sys.argv[1] == "again":
    me = json.loads(sys.argv[2])
    me["kinds"] = {fd: kind for fd, kind in me["kinds"].items() if libc.fcntl(int(fd), fcntl.F_GETFD) >= 0}
    serve(b'"runs anew"')
direct(int(sys.argv[1]), int(sys.argv[2]))
