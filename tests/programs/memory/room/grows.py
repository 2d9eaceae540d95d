import mmap
wait("small")
piece = os.urandom(1 << 20)
def filled(memory):
    for _ in range(96): memory.write(piece)
    return memory
with filled(open(os.memfd_create("large"), "wb")): wait("memfd")
with filled(mmap.mmap(-1, 96 << 20)): wait("shared")
memory = b"x" * (96 << 20); wait("alike")
memory = piece * 96; wait("private")
os.listdir("/proc")
assert memory == piece * 96
wait("home")
