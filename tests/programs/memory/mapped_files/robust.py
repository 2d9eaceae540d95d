memory, head = mapped('robust', 4096), (ctypes.c_long * 3)()
at, tid, count = ctypes.addressof(ctypes.c_char.from_buffer(memory)), libc.syscall(186), 0
struct.pack_into('<QI', memory, 64, ctypes.addressof(head), tid)
head[:] = [at + 64, 8, 0]
assert libc.syscall(273, head, ctypes.c_size_t(24)) == 0
say('ready')
while not os.path.exists('stop'):
    count += 1
    struct.pack_into('<Q', memory, 128, count)
    time.sleep(0.0002)
    found = struct.unpack_from('<I', memory, 72)[0], struct.unpack_from('<Q', memory, 128)[0]
    if found != (tid, count): print('found', found, 'instead of', (tid, count), flush=True); break
# As it stands: Python would free the list.
os._exit(0)
