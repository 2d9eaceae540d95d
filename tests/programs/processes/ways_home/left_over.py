import ctypes, mmap, struct, subprocess, threading
libc, timers = ctypes.CDLL(None), []
def timer(clock, tid):
    made = ctypes.c_int()
    assert libc.syscall(222, clock, struct.pack("qiii44x", 0, 34, 4, tid), ctypes.byref(made)) == 0
    timers.append(made)
def profile():
    thread = threading.Thread(target=lambda: [timer(clock, threading.get_native_id()) for clock in (1, 3)])
    thread.start(); thread.join()
    while len(os.listdir("/proc/self/task")) > 2: time.sleep(0.01)
threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
profile()
wait("0")
profile()
reaped, ended = (subprocess.Popen(["sleep", "600"]) for _ in range(2))
timer(~reaped.pid << 3 | 2, os.getpid()); reaped.kill(); reaped.wait()
environment = open(f"/proc/{ended.pid}/environ")
ended.kill(); os.waitid(os.P_PID, ended.pid, os.WEXITED | os.WNOWAIT)
with open("closed", "w+b", 0) as file: file.write(b"bytes"); memory = mmap.mmap(file.fileno(), 5, mmap.MAP_PRIVATE)
os.chmod("closed", 0)
wait("1")
assert memory[:] == b"bytes" and [libc.syscall(226, made) for made in timers] == [0] * 5
