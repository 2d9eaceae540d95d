import fcntl, itertools, mmap
def identity(found): return found.st_dev, found.st_ino, found.st_mode, found.st_nlink, found.st_uid, found.st_gid
os.chdir("disk")
told, kept, names = {}, [], map(str, itertools.count())
def fill():
    os.mkdir(folder := next(names))
    for name in itertools.islice(names, 60):
        fd = os.open(path := f"{folder}/{name}", os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o640)
        told[path] = identity(os.fstat(fd))
        os.write(fd, path.encode())
        os.utime(path, (7, 7)) if name.endswith("7") else None
        os.close(fd) if int(name) % 499 else kept.append((fd, path))
    for fd, path in kept[-1:]: fcntl.lockf(fd, fcntl.LOCK_EX)
    del kept[:-20]
    time.sleep(0.005)
open("/srv/jobs/begun", "w").close()
while not os.path.exists("/srv/jobs/enough.on"): fill()
for fd, path in kept:
    assert os.readlink(f"/proc/self/fd/{fd}") == os.path.abspath(path), path
    assert mmap.mmap(fd, 0)[:] == path.encode() and identity(os.fstat(fd)) == told[path], path
for path, numbers in told.items():
    found = os.stat(path)
    assert (identity(found), open(path).read(), found.st_mtime == 7) == (numbers, path, path.endswith("7")), path
assert sum(len(os.listdir(folder)) for folder in os.listdir()) == len(told)
