"""Counts in a System V segment that has a key, together with a child at each step."""
import ctypes
import os
import sys

from steps import wait

KEY, CREATE, REMOVE = 0x4D, 0o1000, 0
libc = ctypes.CDLL(None)
libc.shmat.restype = ctypes.c_void_p
segment = libc.shmget(KEY, 56, CREATE | 0o600)
count = ctypes.c_int.from_address(libc.shmat(segment, None, 0))
while os.path.exists("compute"):
    sum(range(1_000_000))
for step in range(int(sys.argv[1])):
    wait(step)
    if os.fork() == 0:
        count.value += 1
        os._exit(0)
    os.wait()
    assert (count.value, libc.shmget(KEY, 0, 0)) == (step + 1, segment)
wait("end")
libc.shmctl(segment, REMOVE, None)
