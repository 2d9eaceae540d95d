import os, signal, sys
signal.signal(signal.SIGALRM, lambda *_: None)
signal.siginterrupt(signal.SIGALRM, True)
signal.setitimer(signal.ITIMER_REAL, 0.002, 0.002)
out = b"".join(iter(lambda: os.read(0, 7), b""))
signal.setitimer(signal.ITIMER_REAL, 0)
sys.stdout.buffer.write(out)
