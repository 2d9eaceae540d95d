import fcntl, mmap
fds = [os.open(folder, os.O_TMPFILE | os.O_RDWR) for folder in (".", "/dev/shm")] + [os.open("gone", os.O_RDWR | os.O_CREAT)]
rival = open("gone"); os.unlink("gone"); fcntl.flock(fds[2], fcntl.LOCK_EX)
for fd in fds: os.write(fd, bytes(1 << 20))
maps = [mmap.mmap(fd, 0) for fd in fds]
for step in range(6):
    for memory in maps: memory[step << 12] = 1 + step
    wait(str(step))
    wanted = bytes(range(1, step + 2))
    assert all(memory[::4096].rstrip(b"\0") == wanted == os.pread(fd, 1 << 20, 0)[::4096].rstrip(b"\0") for fd, memory in zip(fds, maps))
    try: fcntl.flock(rival, fcntl.LOCK_SH | fcntl.LOCK_NB); sys.exit("the lock is lost")
    except BlockingIOError: pass
os.link(f"/proc/self/fd/{fds[0]}", "named", src_dir_fd=0, follow_symlinks=True)
assert open("named", "rb").read() == maps[0][:]
