import ctypes, os, resource, signal, struct, time
libc = ctypes.CDLL(None, use_errno=True)
ticks = {}
def count(number, frame): ticks[number] = ticks.get(number, 0) + 1
for number in (signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGUSR2):
    signal.signal(number, count)
    # Else a signal in the first microseconds of a call that sends it home may end that call.
    signal.siginterrupt(number, False)

# POSIX timers whose numbers have grown, one of them set.
event = struct.pack("QiiI44x", 0, signal.SIGUSR2, 0, 0)
numbers = []
for _ in range(40):
    number = ctypes.c_int()
    assert libc.syscall(222, 1, event, ctypes.byref(number)) == 0
    numbers.append(number.value)
for number in numbers[:-3]: assert libc.syscall(226, number) == 0
assert libc.syscall(223, numbers[-1], 0, struct.pack("4q", 0, 20_000_000, 0, 20_000_000), None) == 0

signal.setitimer(signal.ITIMER_REAL, .01, .01)
signal.setitimer(signal.ITIMER_VIRTUAL, .02, .02)
signal.setitimer(signal.ITIMER_PROF, .02, .02)

late = {signal.SIGUSR1, signal.SIGRTMIN + 3}
signal.pthread_sigmask(signal.SIG_BLOCK, late)
os.kill(os.getpid(), signal.SIGUSR1)
for _ in range(3): os.kill(os.getpid(), signal.SIGRTMIN + 3)

# PR_SET_TIMERSLACK, _KEEPCAPS, _THP_DISABLE, _NO_NEW_PRIVS, _NAME.
for option, value in ((29, 12345), (8, 1), (41, 1), (38, 1)): assert libc.prctl(option, value, 0, 0, 0) == 0
assert libc.prctl(15, b"one-of-each", 0, 0, 0) == 0
os.umask(0o027); os.nice(3)
resource.setrlimit(resource.RLIMIT_CORE, (4096, 8192))
semaphore = os.eventfd(3, os.EFD_SEMAPHORE)

def settings():
    name = ctypes.create_string_buffer(16)
    libc.prctl(16, name, 0, 0, 0)
    mask = os.umask(0); os.umask(mask)
    return {
        "name": name.value, "umask": mask, "nice": os.nice(0),
        "slack, capabilities, huge pages, no new rights, dumpable": [libc.prctl(o, 0, 0, 0, 0) for o in (30, 7, 42, 39, 3)],
        "limits": [resource.getrlimit(l) for l in (resource.RLIMIT_CORE, resource.RLIMIT_NOFILE, resource.RLIMIT_STACK)],
        "intervals": [signal.getitimer(w)[1] for w in (0, 1, 2)],
        "pending": signal.sigpending() & late, "groups": os.getgroups(), "ids": os.getresuid() + os.getresgid(),
    }

before = settings()
print("ready", flush=True)
while not os.path.exists("/srv/stop"):
    # Some moves find it with a signal of a timer pending.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM}); time.sleep(.03)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGALRM})
    now = settings()
    for key in before:
        if now[key] != before[key]: print("wrong:", key, now[key], "and not", before[key], flush=True)
    known, limit = dict(ticks), time.monotonic() + 60
    while any(ticks.get(number, 0) <= known.get(number, 0) for number in (14, 26, 27, 12)):
        if time.monotonic() > limit:
            print("wrong: no more signals; before and now", known, ticks, flush=True); os._exit(1)
def take(number):
    taken = 0
    while signal.sigtimedwait({number}, 0) is not None: taken += 1
    return taken
taken = [take(number) for number in sorted(late)]
counted = [os.eventfd_read(semaphore) for _ in range(3)]
print("all is there" if taken == [1, 3] and counted == [1, 1, 1] else "wrong: %s %s" % (taken, counted), flush=True)
# At its end Python gives up its handlers, and the timers still go off.
os._exit(0)
