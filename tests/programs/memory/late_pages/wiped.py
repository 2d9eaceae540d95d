import mmap
home = os.readlink("/proc/self/ns/pid")
wait("0")
early, late, plain = [mmap.mmap(-1, 4 << 20, mmap.MAP_PRIVATE) for _ in range(3)]
for memory in early, late, plain: memory.write(os.urandom(4 << 20)); memory[::4096] = b"x" * 1024
early.madvise(18)
open("filled", "w").close()
while os.readlink("/proc/self/ns/pid") != home: time.sleep(0.01)
late.madvise(18)
if os.fork(): os.wait()
print([memory[::4096].count(b"x") for memory in (early, late, plain)])
