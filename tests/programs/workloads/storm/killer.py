import signal
signal.signal(signal.SIGALRM, lambda *_: None)
child = os.fork() or signal.pause()
for step in "012":
    wait(step); os.kill(child, 0); signal.setitimer(signal.ITIMER_REAL, 0.0003, 0.0003)
    for _ in range(3000): os.kill(child, 0)
    try: os.kill(child, 99)
    except OSError as error: print(error.strerror)
    signal.setitimer(signal.ITIMER_REAL, 0)
os.kill(child, 9)
