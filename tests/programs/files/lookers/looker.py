import ctypes, hashlib, mmap, os, sys, threading, time
maps = []
def is_late(begun=time.time()):
    return time.sleep(0.001) or time.time() > begun + 60
def look(path, how=os.lstat):
    try:
        found = how(path)
    except OSError as error:
        return error.errno
    return found[:7], found.st_mtime_ns, found.st_ctime_ns, found.st_blocks, found.st_blksize, found.st_rdev
def looks(top="rest"):
    names = sorted(os.path.join(at, name) for at, folders, files in os.walk(top) for name in folders + files)
    return [(name, look(name), look(name, os.stat)) for name in names]
def walk():
    return hashlib.md5(repr(looks()).encode()).hexdigest()
def waits():
    return int(next(line for line in open("/proc/self/status") if line.startswith("voluntary")).split()[1])
def by_number(path, call=ctypes.CDLL(None).syscall):
    found = ctypes.create_string_buffer(256)
    assert call(332, -100, path.encode(), 0, 0xfff, found) == 0 and call(39) == os.getpid()
    return (found.raw[16:56] + found.raw[80:144]).hex()
def is_quick(path, look=look):
    before = waits()
    for _ in range(1000): look(path)
    return waits() - before < 100
def has_board():
    return "mos-stat-board" in open("/proc/self/maps").read()
def walk_on(wanted, wrong=[]):
    def go():
        while True: wrong.extend(sorted(set(looks()) ^ wanted, key=str)[:4])
    for _ in range(2): threading.Thread(target=go, daemon=True).start()
    return wrong
for line in sys.stdin:
    print(eval(line), flush=True)
