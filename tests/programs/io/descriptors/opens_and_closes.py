import fcntl, os, random, resource, stat, sys
seed, folder, steps = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 20000), hard))
os.makedirs(folder); os.chdir(folder)
rng, files, made = random.Random(seed), {}, 0

def open_one():
    global made
    made += 1
    kind = rng.randrange(12)
    if kind == 0: new = os.pipe(); os.write(new[1], b"%d" % made)
    elif kind == 1: new = [os.open(rng.choice(["/dev/null", "/dev/zero"]), os.O_RDWR)]
    elif kind == 2: new = [os.open(".", os.O_RDONLY | os.O_DIRECTORY)]
    elif kind == 3: new = [os.eventfd(rng.randrange(9), os.EFD_NONBLOCK)]
    elif kind == 4: new = [os.memfd_create("%d" % made)]; os.write(new[0], b"memory %d" % made)
    else:
        flags = rng.choice([os.O_RDONLY, os.O_WRONLY, os.O_RDWR]) | rng.choice([0, 0, os.O_APPEND, os.O_NONBLOCK])
        with open("f%d" % made, "w") as file: file.write("file %d " % made * rng.randrange(1, 9))
        new = [os.open("f%d" % made, flags)]
        os.lseek(new[0], rng.randrange(40), 0)
    for fd in new: files[fd] = "%s%d" % ("memory" if kind == 4 else "f", made)

def change():
    fd = rng.choice(sorted(files)); name = files[fd]
    what = rng.randrange(11)
    regular = stat.S_ISREG(os.fstat(fd).st_mode)
    if what == 0: os.close(fd); del files[fd]
    elif what == 1: files[os.dup(fd)] = name
    elif what == 2:
        to = rng.randrange(3, 6000)
        if to != fd: os.dup2(fd, to, rng.random() < .5); files[to] = name
    elif what == 3: os.set_inheritable(fd, rng.random() < .5)
    elif what == 4 and regular: os.lseek(fd, rng.randrange(100), 0)
    elif what == 5 and os.path.exists(name): os.unlink(name)
    elif what == 6 and os.path.exists(name): os.rename(name, name + "x")
    elif what == 7 and os.path.exists(name):
        with open("new", "w") as file: file.write("another one")
        os.rename("new", name)
    # One with a lock does not move if it is in memory; and who asks for a lock comes home for it.
    elif what == 8 and regular and step % 2 == 0 and not name.startswith("memory"):
        try: fcntl.flock(fd, rng.choice([fcntl.LOCK_SH, fcntl.LOCK_UN]))
        except OSError: pass
    elif what == 9 and regular:
        try: os.write(fd, b"%d" % rng.randrange(1000))
        except OSError: pass
    elif what == 10: fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) ^ os.O_NONBLOCK)
    if not files: open_one()

def look():
    out, alike = [], {}
    for fd in sorted(files):
        found = os.fstat(fd)
        # Without O_LARGEFILE, which open(2) sets, and pipe(2) does not.
        flags, kind = fcntl.fcntl(fd, fcntl.F_GETFL) & ~0o100000, stat.S_IFMT(found.st_mode)
        line = [fd, os.get_inheritable(fd), oct(flags), oct(found.st_mode)]
        if kind == stat.S_IFREG:
            line += [found.st_size, found.st_nlink, os.lseek(fd, 0, 1)]
            if flags & 3 != os.O_WRONLY: line.append(os.pread(fd, 99, 0))
            alike.setdefault(found.st_ino, []).append(fd)
        out.append(line)
    # Which of them are one open file: their positions move together.
    for fds in alike.values():
        at = [os.lseek(fd, 0, 1) for fd in fds]
        for n, fd in enumerate(fds):
            os.lseek(fd, at[n] + 1, 0)
            out.append([fd, "moves", [other for k, other in enumerate(fds) if os.lseek(other, 0, 1) != at[k]]])
            os.lseek(fd, at[n], 0)
    return out

def churn(dice):
    fd = dice.choice(sorted(files)); inheritable = os.get_inheritable(fd)
    kept = os.dup(fd); os.close(fd)
    other = os.open("/srv/job.py", os.O_RDONLY)
    os.dup2(kept, fd, inheritable); os.close(kept)
    if other != fd: os.close(other)
    if stat.S_ISREG(os.fstat(fd).st_mode):
        at = os.lseek(fd, 0, 1); os.lseek(fd, 7, 0); os.lseek(fd, at, 0)

for _ in range(300): open_one()
for step in range(steps):
    for _ in range(150): (open_one if rng.random() < .4 else change)()
    print("step %d" % step, flush=True)
    while not os.path.exists("/srv/step%d" % step): churn(random)
    seen = look()
    with open("/srv/%s.%d" % (os.path.basename(folder), step), "w") as file:
        for line in seen: print(line, file=file)
    print("seen %d" % step, flush=True)
print("through", flush=True)
