import signal
signal.signal(signal.SIGALRM, lambda *_: None)
for step in range(4):
    wait(str(step))
    for _ in range(30):
        child = os.fork()
        while not child: os.stat("/proc/self"); os.stat("/dev/null")
        time.sleep(0.002); os.kill(child, 9); os.wait()
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
    print(os.stat("/proc/1").st_uid, open("/proc/1/stat").read(2))
    signal.setitimer(signal.ITIMER_REAL, 0)
