"""What the looker of tests/labs/trays.rs does besides. It runs in /srv."""
import errno, fcntl, os, resource, signal

def has_tray():
    return "mos-tray" in open("/proc/self/maps").read()

def waits(status=resource.getrusage):
    return status(resource.RUSAGE_THREAD).ru_nvcsw

def outcome(call, *arguments):
    try:
        return call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]

def whole(fd):
    os.lseek(fd, 0, os.SEEK_SET)
    return os.read(fd, 999) + os.read(fd, 999)

def on_tray(path):
    """Opens a file, until its first reads make no request."""
    while True:
        fd, before = os.open(path, os.O_RDONLY), waits()
        whole(fd)
        if waits() == before and has_tray():
            return fd
        os.close(fd)
        assert not is_late()

def append(path, flag=os.O_APPEND):
    return os.open(path, os.O_WRONLY | flag | os.O_CREAT, 0o644)

def rush(fd):
    """Appends lines until some make no request. Returns the number of bytes."""
    written = 0
    while written < 50 << 20:
        before = waits()
        written += sum(os.write(fd, b"line\n") for _ in range(20))
        if waits() == before:
            return written
    raise TimeoutError("each append makes a request")

def failure(name, act, flag):
    """What is wrong if `act` gets the descriptor of a new file after a rush, and its length."""
    length = rush(fd := append(name, flag))
    seen = outcome(act, fd, length)
    return None if seen is True else f"{name}: {seen} after {length} bytes, now at {outcome(position, fd)} of {os.stat(name).st_size}"

def position(fd):
    return os.lseek(fd, 0, os.SEEK_CUR)

def in_child(act):
    if not (child := os.fork()):
        os._exit(not act())
    return os.waitpid(child, 0)[1] == 0

def replaced(fd, length):
    os.dup2(append("second"), fd)
    os.write(fd, b"x")
    return open("second").read() == "x" and os.stat("replaced").st_size == length

def overwrites(fd, length):
    fcntl.fcntl(fd, fcntl.F_SETFL, 0)
    os.lseek(fd, 0, os.SEEK_SET)
    os.write(fd, b"L")
    return open("overwrites").read(2) == "Li" and os.fstat(fd).st_size == length

def threads(fd, length):
    all = [threading.Thread(target=lambda: [os.write(fd, b"t\n") for _ in range(3000)]) for _ in range(3)]
    [thread.start() for thread in all], [thread.join() for thread in all]
    return os.write(fd, b".") and position(fd) == length + 18001

def limited(fd, length):
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (length + 3, -1))
    seen = outcome(os.write, fd, b"12345"), outcome(os.write, fd, b"6")
    resource.setrlimit(resource.RLIMIT_FSIZE, (-1, -1))
    return seen == (3, "EFBIG")

# Each is true at home.
AFTER_A_RUSH = {
    "position": lambda fd, length: position(fd) == length,
    "end": lambda fd, length: os.lseek(fd, 0, os.SEEK_END) == length,
    "fstat": lambda fd, length: os.fstat(fd).st_size == length,
    "stat": lambda fd, length: os.stat("stat").st_size == length,
    "read": lambda fd, length: open("read").read() == length // 5 * "line\n",
    "reopened": lambda fd, length: len(open(f"/proc/self/fd/{fd}").read()) == length,
    "long": lambda fd, length: os.write(fd, bytes(9000)) == 9000 and position(fd) == length + 9000,
    "writev": lambda fd, length: os.writev(fd, [b"a", b"b"]) == 2 and position(fd) == length + 2,
    "pause": lambda fd, length: time.sleep(0.1) or os.write(fd, b"a") and position(fd) == length + 1,
    "child": lambda fd, length: in_child(lambda: not has_tray() and os.write(fd, b"c")) and position(fd) == length + 1,
    "cut": lambda fd, length: os.ftruncate(fd, 2) or os.write(fd, b"t") and open("cut").read() == "lit",
    "closed": lambda fd, length: os.close(fd) or outcome(os.write, fd, b"x") == "EBADF",
    "replaced": replaced,
    "overwrites": overwrites,
    "limited": limited,
    "threads": threads,
}

# Likewise, without O_APPEND.
AT_A_POSITION = {
    "cut": lambda fd, length: os.ftruncate(fd, 2) or os.write(fd, b"t") and open("cut").read() == "li" + (length - 2) * "\0" + "t",
    "back": lambda fd, length: os.lseek(fd, -5, os.SEEK_CUR) and os.write(fd, b"L") and open("back").read()[-10:] == "line\nLine\n",
    "hole": lambda fd, length: os.lseek(fd, 2, os.SEEK_CUR) and os.write(fd, b"h") and open("hole").read()[length - 1:] == "\n\0\0h",
    "pwrite": lambda fd, length: os.pwrite(fd, b"L", length - 5) and os.write(fd, b"p") and open("pwrite").read()[-6:] == "Line\np",
    "other": lambda fd, length: os.write(other := append("other"), b"12") and position(other) == length + 2
        and os.write(fd, b"o") and open("other").read()[length:] == "o2",
}

def failures(flag):
    cases = AFTER_A_RUSH if flag else AFTER_A_RUSH | AT_A_POSITION
    return [wrong for case in cases.items() if (wrong := failure(*case, flag))]
