"""Makes many settings, and prints them after each of several steps. Before step N it makes `atN`, and waits for `goN`.

settings.py WHEN HOW. WHEN: `before` step 0, `after` it, or before it and `undone` after it. HOW may have `fork` and `exec` in it, which
follow step 0.
"""
import ctypes, fcntl, mmap, os, resource, signal, struct, sys, threading, time

libc = ctypes.CDLL(None)
stack, script = ctypes.create_string_buffer(70000), open(sys.argv[0])
SIGALTSTACK, PERSONALITY, MLOCKALL, MUNLOCKALL, PRCTL, TIMER_CREATE, TIMER_DELETE, IOPRIO_SET, IOPRIO_GET = 131, 135, 151, 152, 157, 222, 226, 251, 252
DUMPABLE, KEEPCAPS, SET_KEEPCAPS, SET_NAME, SET_TIMERSLACK, SET_SUBREAPER, SUBREAPER, SET_THP_DISABLE = 3, 7, 8, 15, 29, 36, 37, 41
MCL_FUTURE, MCL_ONFAULT = 2, 4


def call(*words):
    return libc.syscall(*(ctypes.c_long(word) if isinstance(word, int) else word for word in words + (0,) * (7 - len(words))))


def answer(*words):
    room = ctypes.create_string_buffer(24)
    call(*words, room)
    return room.raw


def read(name):
    with open('/proc/self/' + name) as file:
        return file.read()


def write(name, text):
    with open('/proc/self/' + name, 'w') as file:
        file.write(text)


def step(number):
    os.mkdir(f'at{number}')
    while not os.path.exists(f'go{number}'):
        time.sleep(0.01)


def set_all():
    write('oom_score_adj', '300'); write('coredump_filter', '0x7')
    call(PRCTL, SET_TIMERSLACK, 123456); call(PRCTL, SET_THP_DISABLE, 1); call(PRCTL, SET_NAME, b'named')
    os.umask(5); os.nice(2); call(IOPRIO_SET, 1, 0, 2 << 13 | 6); os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    resource.setrlimit(resource.RLIMIT_NOFILE, (500, 600)); resource.setrlimit(resource.RLIMIT_AS, (5 << 30, 6 << 30))
    call(SIGALTSTACK, struct.pack('QQQ', ctypes.addressof(stack), 0, len(stack)))
    signal.setitimer(signal.ITIMER_REAL, 900, 800); answer(TIMER_CREATE, 1, 0); answer(TIMER_CREATE, 1, 0)
    signal.signal(signal.SIGUSR1, signal.SIG_IGN); signal.signal(signal.SIGUSR2, print)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP]); os.kill(os.getpid(), signal.SIGHUP)
    threading.Thread(target=time.sleep, args=[999], daemon=True).start()
    call(MLOCKALL, MCL_FUTURE | MCL_ONFAULT)


def undo():
    write('oom_score_adj', '400'); write('coredump_filter', '0x33')
    call(PRCTL, SET_TIMERSLACK, 50000); call(PRCTL, SET_THP_DISABLE, 0); call(MUNLOCKALL)
    os.umask(0o22); os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    resource.setrlimit(resource.RLIMIT_AS, (4 << 30, 4 << 30))
    call(SIGALTSTACK, struct.pack('QQQ', 0, 2, 0)); signal.setitimer(signal.ITIMER_REAL, 0); call(TIMER_DELETE, 0)
    signal.signal(signal.SIGUSR1, signal.SIG_DFL); signal.sigwait([signal.SIGHUP])


def show():
    lines = ('Name', 'Umask', 'SigBlk', 'SigIgn', 'SigCgt', 'ShdPnd', 'Threads', 'THP', 'ID')
    print(*sorted(line for line in (read('status') + read('timers')).splitlines() if line.startswith(lines)), sep='\n')
    for name in 'oom_score_adj', 'coredump_filter', 'timerslack_ns', 'personality', 'cmdline', 'limits':
        print(name, read(name))
    print('priorities', os.getpriority(os.PRIO_PROCESS, 0), call(IOPRIO_GET, 1), os.sched_getscheduler(0))
    print('prctl', call(PRCTL, DUMPABLE), call(PRCTL, KEEPCAPS), answer(PRCTL, SUBREAPER)[0])
    print('signals', answer(SIGALTSTACK, 0)[8:].hex(), signal.getitimer(signal.ITIMER_REAL)[1])
    print('flags', fcntl.fcntl(script, fcntl.F_GETFL))
    # Locked pages cannot be dropped.
    with mmap.mmap(-1, 4096, mmap.MAP_PRIVATE) as new:
        try:
            print('new memory is free', new.madvise(mmap.MADV_DONTNEED))
        except OSError:
            print('new memory is locked')


if sys.argv[1:]:
    when, how = sys.argv[1:]
    # A guest would go home for these.
    call(PRCTL, SET_SUBREAPER, 1); call(PRCTL, SET_KEEPCAPS, 1); call(PERSONALITY, 0x20000)
    if when != 'after':
        set_all()
    step(0)
    {'after': set_all, 'undone': undo, 'before': int}[when]()
    if 'fork' in how and os.fork():
        os._exit(os.wait()[1] != 0)
    if 'exec' in how:
        os.execv(sys.executable, [sys.executable, '-S', sys.argv[0]])
for number in range(1, 5):
    step(number)
    show()
