"""stops.py process|group ROUNDS: stops and continues a job that takes locks and moves without a pause. Prints what is wrong."""
import os, random, signal, subprocess, sys, threading, time

KIND, ROUNDS = sys.argv[1], int(sys.argv[2])
# Its deputy makes a call for each POSIX lock, and each lock must end with the close.
JOB = """
import fcntl, os, signal, sys, time
signal.signal(signal.SIGUSR1, lambda *_: os.write(1, b"u"))
if sys.argv[1] == "group" and os.fork():
    signal.signal(signal.SIGUSR1, signal.SIG_IGN); os.wait(); sys.exit(1)
while True:
    with open("/srv/lock-" + sys.argv[1], "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB); fcntl.lockf(file, fcntl.LOCK_EX)
    os.write(1, b"."); time.sleep(0.005)
"""
job = subprocess.Popen(["mosrun", "-J", KIND, sys.executable, "-Sc", JOB, KIND], stdout=subprocess.PIPE, process_group=0)
output, send = job.stdout.fileno(), os.killpg if KIND == "group" else os.kill
os.read(output, 1)
os.set_blocking(output, False)
moves = 0


def move():
    global moves
    at = 0
    while job.poll() is None:
        at = (at + random.choice([1, 2])) % 3
        moves += subprocess.run(["migrate", f"job:{KIND}", f"node{at + 1}"], capture_output=True).returncode == 0
        time.sleep(random.random() * 0.05)


def read():
    try:
        return os.read(output, 1 << 16)
    except BlockingIOError:
        return b""


def has_stopped():
    return os.waitid(os.P_PID, job.pid, os.WSTOPPED | os.WNOHANG)


def is_quiet():
    read(); time.sleep(0.3)
    return not read()


def expect(what, holds):
    end = time.time() + 30
    while not holds():
        assert job.poll() is None and time.time() < end, f"round {round}, {stop.name}: {what}"
        time.sleep(0.005)


threading.Thread(target=move, daemon=True).start()
try:
    round = 0
    while (round := round + 1) <= ROUNDS or moves < 6:
        stop = random.choice([signal.SIGSTOP, signal.SIGTSTP])
        time.sleep(random.random() * 0.1); send(job.pid, stop)
        expect("the parent hears of no stop", has_stopped)
        if round % 9 == 0:
            expect("the job runs on", is_quiet)
        time.sleep(random.random() * 0.1); send(job.pid, signal.SIGCONT)
        time.sleep(random.random() * 0.05); read()
        expect("the job does not go on", read)
        send(job.pid, signal.SIGUSR1)
        expect("the job gets no signal", lambda: b"u" in read())
        assert not has_stopped(), f"round {round}, {stop.name}: the parent hears of a second stop"
finally:
    os.killpg(job.pid, signal.SIGKILL)
