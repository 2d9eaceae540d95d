import hashlib, mmap, os, random, time
PAGE, COUNT, SIZE, DROP, REMOVE = 4096, 6, 24 << 20, mmap.MADV_DONTNEED, mmap.MADV_REMOVE
shared = mmap.mmap(-1, SIZE)
own = mmap.mmap(-1, SIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
memories = [shared, own]
def page(*what): return hashlib.sha256(repr(what).encode()).digest() * (PAGE // 32)
for n in range(SIZE // PAGE):
    for k in (0, 1): memories[k][n * PAGE:(n + 1) * PAGE] = page(k, n)
def work(who):
    random.seed(who)
    mine = range(who, SIZE // PAGE, COUNT)
    wanted = [{n: (k, n) for n in mine} for k in (0, 1)]
    def check(k, n):
        what = wanted[k][n]
        if memories[k][n * PAGE:(n + 1) * PAGE] != (page(*what) if what else bytes(PAGE)):
            print('process', who, 'memory', k, 'page', n, 'is not', what, flush=True)
            os._exit(1)
    def write(k, n, turn):
        wanted[k][n] = (k, n, who, turn)
        memories[k][n * PAGE:(n + 1) * PAGE] = page(*wanted[k][n])
    turn = 0
    while not os.path.exists('stop'):
        turn += 1
        for k in (0, 1):
            for n in random.sample(mine, 5): write(k, n, turn)
            for n in random.sample(mine, 20): check(k, n)
        n = random.choice(mine)
        if turn % 8 == 0:
            write(0, n, turn)
            shared.madvise(DROP, n * PAGE, PAGE)
        if turn % 8 == 2:
            shared.madvise(REMOVE, n * PAGE, PAGE)
            wanted[0][n] = None
        if turn % 8 == 4:
            pid = os.fork()
            if pid == 0:
                write(0, n, turn)
                os._exit(0)
            os.waitpid(pid, 0)
            wanted[0][n] = (0, n, who, turn)
        time.sleep(0.002)
    for k in (0, 1):
        for n in mine: check(k, n)
kids = []
for who in range(1, COUNT):
    pid = os.fork()
    if pid == 0:
        work(who)
        os._exit(0)
    kids.append(pid)
open('ready', 'w').close()
work(0)
print('all is there', [os.waitpid(pid, 0)[1] for pid in kids], flush=True)
