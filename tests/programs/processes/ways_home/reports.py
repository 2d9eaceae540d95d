import signal
def report(pid, flags): return (os.waitid(os.P_PID, pid, os.WSTOPPED | os.WCONTINUED | os.WEXITED | flags) or [None])[-1]
def child(steps):
    pid = os.fork() or signal.pause()
    for step in steps:
        if step != "t": os.kill(pid, {"s": signal.SIGSTOP, "c": signal.SIGCONT, "k": signal.SIGKILL}[step])
        report(pid, 0 if step == "t" else os.WNOWAIT)
    return pid
wanted = {}
for place in range(4):
    kinds = {"s": os.CLD_STOPPED, "sc": os.CLD_CONTINUED, "st": None, "sct": None, "k": os.CLD_KILLED}
    wanted.update({child(steps): code for steps, code in kinds.items()})
    for pid in list(wanted)[:2] if place == 2 else []: report(pid, 0); wanted[pid] = None
    wait(str(place)); time.sleep(0.1)
    found = {pid: report(pid, os.WNOWAIT | (0 if code == os.CLD_STOPPED else os.WNOHANG)) for pid, code in wanted.items()}
    if found != wanted: print(place, found, wanted)
    for pid in wanted: os.kill(pid, 0)
for pid in wanted: os.kill(pid, signal.SIGKILL)
