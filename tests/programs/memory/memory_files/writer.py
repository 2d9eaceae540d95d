import ctypes, fcntl, mmap, random
ctypes.CDLL(None).prctl(41, 1, 0, 0, 0)  # PR_SET_THP_DISABLE: a write would make all of a huge page dirty
SIZE = (8 << 20) + 100
fds = [os.memfd_create("plain"), os.memfd_create("sealed", os.MFD_ALLOW_SEALING), os.open("/dev/shm/gone", os.O_RDWR | os.O_CREAT, 0o640)]
os.unlink("/dev/shm/gone")
known = [bytearray(os.urandom(SIZE)) for fd in fds]
for fd, contents in zip(fds, known): os.write(fd, contents)
fcntl.fcntl(fds[1], fcntl.F_ADD_SEALS, fcntl.F_SEAL_GROW | fcntl.F_SEAL_SHRINK)
maps = [mmap.mmap(fd, SIZE) for fd in fds]
names = lambda: [os.readlink(f"/proc/self/fd/{fd}") for fd in fds]
state = lambda: [(os.fstat(fd)[0], os.fstat(fd)[4:7], os.lseek(fd, 0, 1)) for fd in fds] + [fcntl.fcntl(fds[1], fcntl.F_GET_SEALS)]
before, at_home = state(), names()
for step in range(4):
    open(str(step), "w").close()
    while not os.path.exists(f"{step}.on"):
        for fd, memory, contents in zip(fds, maps, known):
            one, other, page = random.randrange(SIZE), random.choice([random.randrange(SIZE), SIZE - 1]), random.randrange(SIZE >> 12) << 12
            memory[one] = contents[one] = random.randrange(256)
            contents[other] ^= 1; os.pwrite(fd, contents[other:other + 1], other)
            if one % 8 == 0: memory.madvise(mmap.MADV_REMOVE, page, 4096); contents[page:page + 4096] = bytes(4096)
        time.sleep(0.05)
    assert all(memory[:] == contents == os.pread(fd, SIZE + 1, 0) for fd, memory, contents in zip(fds, maps, known)), step
    assert state() == before and names()[:2] == at_home[:2] and (step != 2 or names() == at_home), (step, state(), names())
for fd, memory in zip(fds, maps): memory.close(); os.close(fd)
wait("closed")
