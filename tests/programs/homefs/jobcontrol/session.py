"""A shell with one job. When that has stopped, SIGUSR1 has the shell continue it in the foreground."""
import fcntl, os, signal, termios, time

os.setsid()
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
if not (job := os.fork()):
    os.setpgid(0, 0)
    while True: time.sleep(1)
os.setpgid(job, job)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGTTOU])
print(job, flush=True)
while os.WIFSTOPPED(status := os.waitpid(job, os.WUNTRACED)[1]):
    print("stopped", os.WSTOPSIG(status), flush=True)
    if os.tcgetpgrp(0) != job: signal.sigwait([signal.SIGUSR1])
    os.tcsetpgrp(0, job)
    os.killpg(job, signal.SIGCONT)
