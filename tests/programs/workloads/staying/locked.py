import fcntl, mmap
def opened(name): fd = os.open(name, os.O_RDWR | os.O_CREAT); os.truncate(fd, 4096); return fd
def locked(name): fd = opened(name); fcntl.lockf(fd, fcntl.LOCK_EX, 1); return fd
early, inherited, gap = locked("early"), opened("reopened"), opened("gap")
wait("0")
maps = [mmap.mmap(early, 0), mmap.mmap(locked("shared"), 0), mmap.mmap(locked("private"), 0, mmap.MAP_PRIVATE)]
for memory in maps: memory[0] = 1
os.dup2(locked("copied"), 77)
locked("twice"); fcntl.lockf(os.dup2(opened("twice"), 88), fcntl.LOCK_EX, 1, 1)
os.close(gap)
if os.fork() == 0:
    again = opened("reopened"); os.close(inherited); fcntl.lockf(again, fcntl.LOCK_EX)
    wait("locked")
    os._exit(0)
os.wait()
