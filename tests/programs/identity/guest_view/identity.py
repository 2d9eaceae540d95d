import os, signal
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
def ask(): return os.getppid(), os.getpgrp(), os.getpgid(0), os.getsid(0), os.getpgid(os.getpid()), os.path.exists("/srv")
known, rounds = ask(), 0
while not os.path.exists("/srv/end"):
    now, rounds = ask(), rounds + 1
    if rounds % 100 == 0: open("/srv/rounds", "w").close()
    if now != known:
        print(known, now, flush=True)
        known = now
def fork():
    # A signal that comes while the call waits for the way home can still end it.
    while True:
        try: return os.fork()
        except InterruptedError: pass
child = fork()
if child == 0: os._exit(os.getppid() != os.getppid() or 7)
print(os.waitpid(child, 0)[1] >> 8)
