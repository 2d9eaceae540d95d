import ctypes, mmap, os, signal
libc = ctypes.CDLL(None, use_errno=True)
class Stack(ctypes.Structure):
    _fields_ = [('sp', ctypes.c_void_p), ('flags', ctypes.c_int), ('size', ctypes.c_size_t)]
class Action(ctypes.Structure):
    _fields_ = [('handler', ctypes.c_void_p), ('mask', ctypes.c_ubyte * 128), ('flags', ctypes.c_int), ('r', ctypes.c_void_p)]
room = mmap.mmap(-1, 1 << 20)
at = ctypes.addressof(ctypes.c_char.from_buffer(room))
def known():
    found = Stack()
    assert libc.sigaltstack(None, ctypes.byref(found)) == 0
    return found.sp == at, found.size, found.flags
@ctypes.CFUNCTYPE(None, ctypes.c_int)
def handler(number):
    print(known())
    open('inside', 'w')
    x = 0
    while not os.path.exists('go'):
        for i in range(20000): x = (x * 31 + i) % 65521
assert libc.sigaltstack(ctypes.byref(Stack(at, 0, 1 << 20)), None) == 0
action = Action(ctypes.cast(handler, ctypes.c_void_p), flags=0x08000000)
assert libc.sigaction(int(signal.SIGUSR1), ctypes.byref(action), None) == 0
assert libc['raise'](int(signal.SIGUSR1)) == 0
print(known())
