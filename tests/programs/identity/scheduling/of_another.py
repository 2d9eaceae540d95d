import ctypes, resource, subprocess
libc = ctypes.CDLL(None, use_errno=True)
def tried(call, *arguments):
    try: return call(*arguments)
    except OSError as error: return error.errno
def attributes(number, pid, given, *more):
    room = ctypes.create_string_buffer(given, 80)
    return libc.syscall(number, pid, room, *more), ctypes.get_errno(), room.raw[:24], room.raw[60:]
def ask(other):
    ctypes.set_errno(0); first, none = min(os.sched_getaffinity(other)), os.sched_param(0)
    for pid in other, 1, 4000000:
        yield tried(resource.prlimit, pid, resource.RLIMIT_NOFILE, (70, 90)), tried(resource.prlimit, pid, resource.RLIMIT_NOFILE)
        yield tried(resource.prlimit, pid, resource.RLIMIT_NOFILE, (70, 91)) if pid != other else None
        yield tried(os.sched_setscheduler, pid, os.SCHED_BATCH, none), tried(os.sched_getscheduler, pid)
        yield tried(os.sched_setparam, pid, os.sched_param(1)), tried(os.sched_getparam, pid)
        yield tried(os.sched_setaffinity, pid, [first]), tried(os.sched_setaffinity, pid, []), tried(os.sched_getaffinity, pid)
        yield attributes(314, pid, bytes(16) + b"\x07", 0), attributes(315, pid, b"\xff" * 80, 64, 0)
        yield tried(os.sched_rr_get_interval, pid) >= 0
    yield subprocess.getoutput(f"prlimit -n77: -p {other}; prlimit -n -o soft -p {other}; chrt -i -p 0 {other}; taskset -p {other} | cut -d: -f2")
one, other = map(int, open("others").read().split())
at_home = list(ask(one))
wait("0")
away = list(ask(other))
wait("1")
assert away == at_home and resource.prlimit(other, resource.RLIMIT_NOFILE) == (77, 90), (away, at_home)
