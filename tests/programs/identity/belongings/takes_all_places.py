import ctypes, os, time
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
print("ready", flush=True)
while not os.path.exists("/srv/map"): time.sleep(.05)
PRIVATE, ANONYMOUS, NORESERVE, FIXED_NOREPLACE = 2, 0x20, 0x4000, 0x100000
places, length = [], 1 << 40
for start in range(length, 0x7f0000000000, length):
    got = libc.mmap(start, length, 0, PRIVATE | ANONYMOUS | NORESERVE | FIXED_NOREPLACE, -1, 0)
    if got == start: places.append(start)
used = [libc.mmap(start - 4096, 4096, 3, PRIVATE | ANONYMOUS | FIXED_NOREPLACE, -1, 0) for start in places[:1]]
print("mapped" if len(places) > 100 else "wrong: only %d places" % len(places), flush=True)
while not os.path.exists("/srv/stop"): time.sleep(.05)
for start in places: assert libc.munmap(ctypes.c_void_p(start), ctypes.c_size_t(length)) == 0
print("all is there", flush=True)
