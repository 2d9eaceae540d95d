import mmap
from resource import *
def limit(what, soft): setrlimit(what, (soft, getrlimit(what)[1]))
def step(name):
    look = lambda: ([getrlimit(what) for what in range(16)], [os.fstat(fd).st_mode for fd in fds])
    before = look()
    os.mkdir(name)
    while not os.path.exists(name + ".on"): time.sleep(0.01)
    assert look() == before, name
fds = []
setrlimit(RLIMIT_NOFILE, (20, 1024)); limit(RLIMIT_AS, 1 << 30)
step("0")
limit(RLIMIT_NOFILE, 100); limit(RLIMIT_AS, 4 << 30)
large = mmap.mmap(-1, 2 << 30, mmap.MAP_PRIVATE, 0)
try:
    while True: fds.append(os.eventfd(1))
except OSError: pass
for name in "123": step(name)
# valgrind takes the highest numbers.
limit(RLIMIT_NOFILE, 1024)
fds += [os.dup2(fd, 1023 - at) for at, fd in enumerate(os.pipe())]
if os.fork() == 0: os._exit(os.read(1023, 1)[0])
for name in "45": step(name)
os.write(1022, b"*"); print(os.wait()[1] >> 8)
