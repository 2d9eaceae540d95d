import subprocess, threading
id = libc.shmget(0, 9000, 0o600); at = libc.shmat(id, None, 0)
RUN = CALLS + """
import sys
id, run = map(int, sys.argv[1:]); at, view = libc.shmat(id, None, 0), libc.shmat(id, None, READ_ONLY)
put(at + 8192 + run, b"r"); libc.munmap(word(at + 4096), 4096)
assert get(view + 8192, run + 1) == b"r" * (run + 1) and libc.mprotect(word(view), 4096, 3) < 0
assert (users(id), libc.shmdt(word(at)), users(id)) == (5, 0, 3)
"""
def attach_often():
    for _ in range(20): other = libc.shmat(id, None, 0); assert get(other + 8192, 1) == b"r" and libc.shmdt(word(other)) == 0
for run in range(3):
    wait(str(run))
    kept = libc.shmat(id, None, READ_ONLY)
    subprocess.run([sys.executable, "-c", RUN, str(id), str(run)], check=True)
    threads = [threading.Thread(target=attach_often) for _ in range(3)]
    [thread.start() for thread in threads]; [thread.join() for thread in threads]
    assert (libc.shmdt(word(kept)), users(id)) == (0, 1)
kept = libc.shmat(id, None, READ_ONLY)
unused = libc.shmget(0, 1, 0o600)
assert (users(unused), libc.shmctl(unused, REMOVE, None), users(unused), libc.shmctl(id, REMOVE, None)) == (0, 0, None, 0)
wait("3")
assert (get(kept + 8192), libc.shmdt(word(kept)), users(id)) == (b"rrr", 0, 1)
wait("4")
assert (libc.shmdt(word(at)), users(id)) == (0, None)
wait("detached")
