import ctypes, errno, struct, threading
c = ctypes.CDLL(None)
for name in "allowed", "secret": open(name, "w").close()
steps = open("steps", "wb", 0)
def wait():
    steps.write(b".")
    while not os.path.exists(f"{steps.tell()}.on"): time.sleep(0.01)
version = c.syscall(444, 0, 0, 1)
rules = c.syscall(444, struct.pack("QQQ", 0x1fff, 3 * (version >= 4), 3 * (version >= 6)), 24, 0)
c.syscall(445, rules, 1, struct.pack("=Qi", 4, os.open("allowed", os.O_PATH)), 0)
c.prctl(38, 1, 0, 0, 0); assert c.syscall(446, rules, 0) == 0; os.close(rules)
def attempt(call, *arguments):
    try: call(*arguments); print("done")
    except OSError as error: print(errno.errorcode[error.errno])
for call in (open, "secret"), (os.unlink, "secret"), (os.posix_spawn, "/bin/true", ["true"], {}), (open, "allowed"):
    wait()
    thread = threading.Thread(target=lambda: (wait(), attempt(*call))); thread.start(); thread.join()
