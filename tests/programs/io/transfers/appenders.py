import signal
os.mkfifo("fifo")
reader = os.open("fifo", os.O_RDWR)
def child(byte):
    if pid := os.fork(): return pid
    signal.signal(signal.SIGUSR1, lambda *_: open(f"told{os.getpid()}", "w").close())
    print(os.getpid(), file=open("pids", "a"), flush=True)
    wait("away")
    fifo = os.open("fifo", os.O_WRONLY | os.O_APPEND)
    for _ in range(40): os.write(fifo, byte * 4096)
    os._exit(0)
all = [child(bytes([n])) for n in range(5)]
wait("0")
got = open(reader, "rb").read(5 * 40 * 4096)
print({got.count(n) for n in range(5)}, {os.waitpid(pid, 0)[1] for pid in all})
