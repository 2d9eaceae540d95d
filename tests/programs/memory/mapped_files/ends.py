import ctypes, mmap, os, sys, time
libc, SIZE = ctypes.CDLL(None), 8 << 20; libc.mmap.restype = word = ctypes.c_long
(where, how), home = sys.argv[1:], os.readlink("/proc/self/ns/pid")
def mapped(rights=3):
    file = open("data", "w+b"); file.truncate(SIZE)
    return word(libc.mmap(None, SIZE, rights, mmap.MAP_SHARED, file.fileno(), word(0)))
if where in ("home", "child"): memory = mapped()
if where == "child" and os.fork(): os.wait(); sys.exit()
open("ready", "w").close()
while not os.path.exists("moved"): time.sleep(0.01)
if where == "away": memory = mapped()
if where == "mprotect": libc.mprotect(memory := mapped(mmap.PROT_READ), SIZE, 3)
assert os.readlink("/proc/self/ns/pid") != home
libc.memset(memory, ord("x"), SIZE)
if how == "exit": os._exit(0)
if how == "abort": os.abort()
if how == "exec": os.execv("/bin/true", ["true"])
if how == "munmap": libc.munmap(memory, SIZE)
print(os.getpid(), file=open("done", "w"), flush=True); time.sleep(60)
