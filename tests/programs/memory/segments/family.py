kept, removed = libc.shmget(0, 3 << 20, 0o600), libc.shmget(77, 20000, 0o1600)
large, view, small = libc.shmat(kept, None, 0), libc.shmat(kept, None, READ_ONLY), libc.shmat(removed, None, 0)
libc.shmctl(removed, REMOVE, None)
def echo(at):
    parent = os.getpid()
    if pid := os.fork(): return pid
    while (asked := get(small, 1)) != b"q" and os.getppid() == parent: put(large + at, asked); time.sleep(0.002)
    os._exit(0)
children, noise = [echo(0)], b""
for step in range(5):
    wait(str(step))
    assert get(view + 4096, len(noise)) == noise
    put(large + 4096, noise := os.urandom(2 << 20))
    if step == 0:
        children.append(echo(1))
        assert libc.mprotect(word(small + 4096), 4096, 1) == libc.munmap(word(small + 12288), 4096) == 0
    put(small, b"%d" % step); put(small + 20479, b"%d" % step)
    while get(view, 2) != b"%d" % step * 2: time.sleep(0.002)
wait("5")
assert (users(kept), users(removed), get(small + 20479, 1)) == (6, 6, b"4")
assert [line.split()[1] for line in open("/proc/self/maps") if "/SYSV0000004d" in line] == ["rw-s", "r--s", "rw-s", "rw-s"]
assert libc.mprotect(word(view), 4096, 3) < 0 and get(libc.shmat(kept, None, 0) + 4096, len(noise)) == noise
put(small, b"q")
assert [os.waitpid(pid, 0)[1] for pid in children] == [0, 0]
assert [libc.shmdt(word(at)) for at in (large, view, small)] == [0] * 3
assert (users(kept), users(removed), libc.shmctl(kept, REMOVE, None)) == (1, None, 0)
