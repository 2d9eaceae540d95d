import fcntl
def opened(name): return os.open(name, os.O_RDWR | os.O_CREAT)
def locked(name): fd = opened(name); fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB); return fd
brought, kept = locked("brought"), locked("kept")
wait("0")
names = "closed", "read", "copied", "replaced", "again", "unlocked", "passed", "later", "last"
fds = {name: locked(name) for name in names}
part = opened("part"); os.write(part, b"12345"); os.lockf(part, os.F_LOCK, 0)
fcntl.lockf(fds["unlocked"], fcntl.LOCK_UN)
end, go = os.pipe(), os.pipe()
if (child := os.fork()) == 0:
    os.read(go[0], 1); locked("passed"); os.write(end[1], b"x")
    os.read(go[0], 1); os._exit(0)
os.close(fds["closed"]); open("read").close(); os.close(os.dup(fds["copied"])); os.dup2(0, fds["replaced"])
os.close(os.dup(brought))
for name in "again", "unlocked": os.close(fds[name]); os.open("/", os.O_RDONLY); locked(name)
os.close(fds["passed"]); os.write(go[1], b"x"); os.read(end[0], 1)
wait("at-closed")
os.write(go[1], b"x"); os.waitpid(child, 0)
wait("at-alone")
open("later").close()
wait("at-moved")
open("last").close()
wait("at-home")
