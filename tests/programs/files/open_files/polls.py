import select, signal
at_home("mkfifo pipe; exec 5<>pipe"); fd = os.open("pipe", os.O_RDWR)
def ready(patience=0): return select.select([0, fd], [], [], patience)[0]
def expect(wanted):
    for _ in range(5): assert ready() == wanted
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
for turn in range(45):
    expect([]); at_home("echo >&5"); expect([fd]); at_home("read line <&5")
    expect([]); os.write(fd, b"x"); expect([fd]); os.read(fd, 1)
    print(f"sleep 0.00{turn % 5}; echo >&5", flush=True)
    for _ in range(turn % 9): ready()
    assert ready(None) == [fd]; os.read(fd, 1)
    print(f"echo >&5; kill -USR1 {os.getpid()}", flush=True)
    while not signal.sigtimedwait([signal.SIGUSR1], 0): ready()
    expect([fd]); os.read(fd, 1)
