import fcntl, signal
def late(*_): raise TimeoutError
signal.signal(signal.SIGALRM, late)
locks = [(fcntl.flock, open("held", "w")), (fcntl.lockf, open("mine", "w"))]
for lock, file in locks:
    signal.alarm(1)
    try: lock(file, fcntl.LOCK_EX); print("too early")
    except TimeoutError: print("late", flush=True)
for lock, file in locks: lock(file, fcntl.LOCK_EX); print("mine", flush=True)
