"""Holds a lock of flock(2) by a mapping alone, closes another descriptor of the file, and later ends the mapping."""

import ctypes
import fcntl
import mmap
import os
import pathlib
import time


def step(done: str, awaited: str) -> None:
    pathlib.Path(done).touch()
    while not os.path.exists(awaited):
        time.sleep(0.02)


# Python's own mappings keep a descriptor.
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
pathlib.Path("table").write_bytes(bytes(4096))
step("ready", "lock")
with open("table", "rb") as table:
    fcntl.flock(table, fcntl.LOCK_EX)
    address = libc.mmap(None, 4096, mmap.PROT_READ, mmap.MAP_SHARED, table.fileno(), ctypes.c_long(0))
time.sleep(1)
pathlib.Path("table").read_bytes()
step("locked", "unmap")
libc.munmap(ctypes.c_void_p(address), 4096)
step("unmapped", "end")
