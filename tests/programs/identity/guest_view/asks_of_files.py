import ctypes, os, stat, time
libc = ctypes.CDLL(None, use_errno=True)
def fallocate(mode):
    if libc.fallocate(data, mode, ctypes.c_long(4096), ctypes.c_long(4096)): return os.strerror(ctypes.get_errno())
    return os.fstat(data).st_size
def device(name):
    os.mknod(name, 0o600 | stat.S_IFCHR, os.makedev(1, 3))
    found = os.stat(name); os.unlink(name)
    return oct(found.st_mode), found.st_rdev
def names(): return [os.readlink("/proc/self/fd/%d" % fd) for fd in (0, 1, data, log)], os.ttyname(0), os.isatty(0)
os.chdir("/srv/asks")
data, log = os.open("data", os.O_RDWR | os.O_CREAT), os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
def look():
    os.ftruncate(data, 0); os.pwrite(data, b"a" * 4096 + b"b" * 4096 + b"c" * 4096, 0)
    os.lseek(log, 0, 0); os.write(log, b"line\n")
    return [names(), device("null"), fallocate(8), os.pread(data, 2, 4095), fallocate(32), os.pread(data, 2, 8191), os.fstat(log).st_size % 5]
known = look()
for turn in range(3):
    open("ready%d" % turn, "w").close()
    while not os.path.exists("go%d" % turn): time.sleep(0.02)
    now = look()
    open("said", "a").write("right\n" if now == known else "%s\nand not\n%s\n" % (now, known))
