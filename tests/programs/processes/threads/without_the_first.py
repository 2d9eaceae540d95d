import ctypes, fcntl, threading
memory = os.urandom(1 << 20) * 32
wait("0")
os.mkdir("below"); os.chdir("below")
(source, sink), child = os.pipe(), os.fork()
def rest():
    while "zombie" not in open("/proc/self/status").read(): time.sleep(0.01)
    if not child: os.write(sink, b"x"); wait("child"); os._exit(7)
    os.read(source, 1)
    lock = open("../lock", "w"); fcntl.lockf(lock, fcntl.LOCK_EX)
    wait("alone")
    ctypes.CDLL(None).setgroups(0, 0)
    wait("home")
    print(os.wait()[1] >> 8, os.getcwd(), memory == memory[:1 << 20] * 32, flush=True)
    os._exit(3)
threading.Thread(target=rest).start()
ctypes.CDLL(None).pthread_exit(0)
