libc = ctypes.CDLL(None)
def locker():
    file = open("locked", "w"); fcntl.lockf(file, fcntl.LOCK_EX)
    return lambda: file
def leader():
    os.setpgid(0, 0)
    return lambda: os.getpgrp() == os.getpid()
def undoer():
    semaphore = libc.semget(0, 1, 0o600); libc.semop(semaphore, (ctypes.c_short * 3)(0, 1, 0x1000), 1)
    return lambda: libc.semctl(semaphore, 0, 12) == 1
def bound():
    cpu = {min(os.sched_getaffinity(0))}; os.sched_setaffinity(0, cpu)
    return lambda: os.sched_getaffinity(0) == cpu
def follower():
    number = ctypes.c_int(); libc.prctl(1, signal.SIGHUP)
    return lambda: libc.prctl(2, ctypes.byref(number)) == 0 and number.value == signal.SIGHUP
workers = [worker(own) for own in (follower, locker, leader, undoer, bound)]
work(0); work(1)
for one in workers: ask(one)
try: fcntl.lockf(open("locked", "w"), fcntl.LOCK_EX | fcntl.LOCK_NB); sys.exit("the lock is lost")
except BlockingIOError: end(workers)
