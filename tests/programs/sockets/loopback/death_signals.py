import ctypes, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [40])
def line():
    r, w = os.pipe()
    if parent := os.fork(): os.read(r, 1); return parent, r
    if os.fork(): time.sleep(600)
    ctypes.CDLL(None).prctl(1, 40); os.write(w, b".")
    count = 0
    while signal.sigtimedwait([40], 0.3 if count else 100): count += 1
    os.write(w, b"%d" % count); os._exit(0)
wait("0")
for step, (parent, r) in enumerate([line() for _ in range(4)], 1):
    os.kill(parent, 9); os.waitpid(parent, 0); print(os.read(r, 1).decode())
    if step < 4: wait(str(step))
