import fcntl, hashlib, mmap, os, shutil, signal, time
def await_(name):
    open(f"../at-{name}", "w").close()
    while not os.path.exists(f"../{name}"):
        time.sleep(0.02)
def listing():
    for folder, folders, files in os.walk("."):
        for name in (os.path.join(folder, name) for name in folders + files):
            found = os.lstat(name)
            if os.path.islink(name) or not os.path.isfile(name):
                yield name, found.st_mode, os.path.islink(name) and os.readlink(name)
            else:
                yield name, found.st_mode, found.st_mtime_ns, found.st_nlink, hashlib.md5(open(name, "rb").read()).digest()
def make(name, size):
    with open(name, "wb") as file:
        file.write(os.urandom(size))
signals = []
signal.signal(signal.SIGUSR1, lambda *_: signals.append(1))
os.makedirs("tree/sub/deep"); os.chdir("tree")
for name in "written cut emptied removed replaced moved linked mapped locked closed sub/deep/a".split():
    make(name, 20000)
make("large", 3 << 20); os.link("linked", "link"); os.symlink("moved", "symlink"); os.mkfifo("fifo")
before = sorted(listing())
closed, removed = open("closed", "rb", 0), open("removed", "r+b", 0); closed.read(7)
os.link("linked", "gone"); by_old_name = open("gone", "r+b", 0); os.unlink("gone")
guard = open("../guard", "w"); fcntl.flock(guard, fcntl.LOCK_EX)
own = open("../own", "w"); fcntl.lockf(own, fcntl.LOCK_EX)
with open("mapped", "r+b") as file:
    memory = mmap.mmap(file.fileno(), 0)
await_("go")
if sorted(listing()) != before:
    print("differs:", set(listing()) ^ set(before))
print(closed.tell(), len(removed.read()), os.fstat(removed.fileno()).st_nlink, os.fstat(by_old_name.fileno()).st_nlink, flush=True)
with open("written", "r+b") as file:
    file.seek(5000); file.write(b"x" * 30000)
os.truncate("cut", 10); open("emptied", "w").close(); os.chmod("locked", 0o400); os.utime("locked", (1, 1))
os.unlink("removed"); removed.write(b"late"); removed.seek(0); removed.write(b"late")
make("new", 10); os.rename("new", "replaced"); os.rename("moved", "sub/moved"); os.rename("sub", "other")
by_old_name.write(b"by a name that is gone")
for name in "link", "linked", "large", "symlink", "fifo":
    os.unlink(name)
shutil.rmtree("other"); os.makedirs("sub/fresh"); make("sub/fresh/a", 10); os.symlink("nowhere", "symlink")
memory[:4] = b"mmap"; memory.flush(); memory.close(); closed.close(); guard.close(); own.close()
with open("../common", "a") as file:
    file.write("job\n")
await_("end")
print(len(signals))
