import os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
log, times = os.open("/srv/disk/log", os.O_WRONLY | os.O_CREAT), []
while not signal.sigtimedwait([signal.SIGTERM], 0.01):
    began = time.time()
    os.write(log, b"line\n")
    times.append((began, time.time()))
for pair in times:
    print(*pair)
