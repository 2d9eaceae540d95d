import os, signal, time
def wait_for(name):
    while not os.path.exists(name): time.sleep(0.05)
pid = os.fork()
if pid == 0:
    signal.signal(signal.SIGCONT, lambda *a: open('conts', 'a').write('c'))
    open('handles', 'w').close()
    while True: time.sleep(0.05)
wait_for('away')
os.kill(pid, signal.SIGSTOP)
print('stopped', os.waitpid(pid, os.WUNTRACED)[1] == signal.SIGSTOP << 8 | 0x7f, flush=True)
wait_for('seen')
os.kill(pid, signal.SIGCONT)
print('continued', os.WIFCONTINUED(os.waitpid(pid, os.WCONTINUED)[1]), flush=True)
wait_for('home')
os.kill(pid, signal.SIGUSR1)
print('ended', os.waitpid(pid, 0)[1] == signal.SIGUSR1, flush=True)
