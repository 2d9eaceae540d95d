import signal
os.setpgid(0, 0)
signal.pthread_sigmask(signal.SIG_BLOCK, [40, 41])
def count():
    senders = []
    while (info := signal.sigwaitinfo([40, 41])).si_signo == 40: senders.append(info.si_pid)
    return len(senders) if all(senders) else 99
def child():
    return os.fork() or os._exit(count())
old = child()
wait("0"); wait("away")
new = child()
open("born", "w").close()
print(count(), *(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in (old, new)))
