import ctypes, fcntl, mmap, random, re, select, signal, threading
PAGES = 8192
memory = mmap.mmap(-1, PAGES << 12, flags=mmap.MAP_PRIVATE)
wiped = mmap.mmap(-1, 1 << 16, flags=mmap.MAP_PRIVATE); wiped.madvise(18); wiped[0] = 1
memory.write(os.urandom(len(memory)))
first = lambda page: memory[page << 12:(page << 12) + 8]
known = [first(page) for page in range(PAGES)]
def change():
    written, zeroed, dropped = random.sample(range(0, PAGES, 16), 3)
    known[written] = memory[written << 12:(written << 12) + 8] = os.urandom(8)
    memory[zeroed << 12:(zeroed + 1) << 12] = bytes(4096); memory.madvise(mmap.MADV_DONTNEED, dropped << 12, 4096)
    known[zeroed] = known[dropped] = bytes(8)
is_right = lambda: all(first(page) == known[page] for page in range(PAGES))
def worker(own=lambda: lambda: True):
    ours, theirs = socket.socketpair()
    if pid := os.fork():
        theirs.close(); ours.recv(1)
        return pid, ours
    is_kept, ids = own(), (os.getpid(), os.getppid())
    theirs.send(b"!")
    while True:
        while not select.select([theirs], [], [], 0.03)[0]: change()
        if theirs.recv(1) != b"?": os._exit(7)
        assert is_right() and not wiped[0] and is_kept() and ids == (os.getpid(), os.getppid())
        common = int(re.search(r"Shared_Dirty: +(\d+)", open("/proc/self/smaps_rollup").read())[1])
        theirs.send(bytes([common > 24 << 10]))
def ask(worker):
    worker[1].send(b"?")
    return worker[1].recv(1)[0]
def end(workers):
    assert not ends and is_right() and wiped[0] == 1
    for pid, line in workers: line.send(b"."); assert os.waitpid(pid, 0)[1] == 7 << 8
def work(step):
    open(str(step), "w").close()
    while not os.path.exists(f"{step}.on"): change(); time.sleep(0.03)
ends = []
signal.signal(signal.SIGCHLD, lambda *_: ends.append(1))
