import ctypes, os, struct, time
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t] + [ctypes.c_int] * 3 + [ctypes.c_long]
def mapped(name, size, shared=True):
    f = os.open(name, os.O_RDWR | os.O_CREAT, 0o600)
    os.ftruncate(f, size)
    at = libc.mmap(None, size, 3, 1 if shared else 2, f, 0)
    os.close(f)
    return memoryview((ctypes.c_char * size).from_address(at)).cast('B')
def say(name): open(name, 'w').close()
def wait_for(name):
    while not os.path.exists(name): time.sleep(0.02)
