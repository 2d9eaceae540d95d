import ctypes, mmap, random
statm, meminfo = (os.open(name, os.O_RDONLY) for name in ("/proc/self/statm", "/proc/meminfo"))
memory, copy = os.open("/proc/self/mem", os.O_RDWR), os.dup(statm); os.set_inheritable(copy, True)
known = bytearray(os.urandom(4 << 20)); code = mmap.mmap(-1, len(known), flags=mmap.MAP_PRIVATE); code.write(known)
start = ctypes.addressof(ctypes.c_char.from_buffer(code))
ctypes.CDLL(None).mprotect(ctypes.c_void_p(start), len(code), mmap.PROT_READ | mmap.PROT_EXEC)
os.lseek(memory, start, 0)
size = lambda fd: int(os.pread(fd, 99, 0).split()[0]) << 12
for step in range(5):
    open(str(step), "w").close()
    while not os.path.exists(f"{step}.on"):
        at = random.randrange(len(code) - 8); known[at:at + 8] = os.urandom(8)
        os.pwrite(memory, known[at:at + 8], start + at); time.sleep(0.002)
    assert code[:] == known and os.read(memory, 1)[0] == known[step]
    before = size(statm)
    with mmap.mmap(-1, 1 << 28): assert size(copy) >= before + (1 << 28)
    assert os.pread(meminfo, 8, 0) == b"MemTotal" and os.get_inheritable(copy) and not os.get_inheritable(statm)
