import fcntl, os, struct, sys, time
def ofd(file, kind): fcntl.fcntl(file, fcntl.F_OFD_SETLKW, struct.pack("hhqqi4x", kind, 0, 0, 0, 0))
def count():
    with open("count", "r+") as file:
        value = int(file.read()) + 1
        file.seek(0); file.write(str(value)); file.flush()
for turn in range(60):
    with open("lock", "w") as lock:
        if turn % 2: fcntl.flock(lock, fcntl.LOCK_EX)
        else: fcntl.flock(lock, fcntl.LOCK_SH); fcntl.flock(lock, fcntl.LOCK_EX)
        with open("range", "w") as part, open("own", "w") as own:
            ofd(part, fcntl.F_WRLCK); fcntl.lockf(own, fcntl.LOCK_EX)
            count()
            fcntl.lockf(own, fcntl.LOCK_UN); ofd(part, fcntl.F_UNLCK)
if len(sys.argv) > 1:
    held = open("held", "w"); fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
    mine = open("mine", "w"); fcntl.lockf(mine, fcntl.LOCK_EX | fcntl.LOCK_NB, 5, 10)
    open("holds", "w").close()
    while not os.path.exists("end"): time.sleep(0.01)
