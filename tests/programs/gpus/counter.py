"""Counts in GPU memory, and in the file `ticks`, until the file `stop` appears. Then checks all of it, and writes `result`.

It needs only libcuda.so.1, the real one or the stand-in.
"""
import argparse
import ctypes
import os
import random
import signal
import threading
import time
from pathlib import Path

MIB = 1 << 20
cuda = ctypes.CDLL("libcuda.so.1")


def call(name: str, *arguments: object) -> None:
    if result := getattr(cuda, name)(*arguments):
        raise SystemExit(f"{name} failed with {result}")


def allocate(size: int) -> int:
    start = ctypes.c_uint64()
    call("cuMemAlloc_v2", ctypes.byref(start), ctypes.c_size_t(size))
    return start.value


def store(start: int, data: bytes) -> None:
    call("cuMemcpyHtoD_v2", ctypes.c_uint64(start), data, ctypes.c_size_t(len(data)))


def load(start: int, size: int) -> bytes:
    data = ctypes.create_string_buffer(size)
    call("cuMemcpyDtoH_v2", data, ctypes.c_uint64(start), ctypes.c_size_t(size))
    return data.raw


def weights(number: int) -> bytes:
    """One MiB that differs from all others, and that no compression shrinks."""
    return NOISE[number % MIB:][:MIB]


def start_worker() -> None:
    """Forks as PyTorch's DataLoader does: the child inherits the GPU's device files, and does not use them."""
    if os.fork() == 0:
        ctypes.CDLL(None).prctl(1, signal.SIGKILL)
        while True:
            time.sleep(0.1)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--mib", type=int, default=32, help="the size of its weights, which do not change")
parser.add_argument("--managed", action="store_true", help="also allocate a page of managed memory")
parser.add_argument("--exports", action="store_true", help="offer its weights to other processes")
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--use-heap", action="store_true", help="hold a lock that the stand-in's restore thread needs")
asked = parser.parse_args()
NOISE = random.Random(1).randbytes(2 * MIB)

with open("starts", "a") as starts:
    print(os.getpid(), file=starts)
context = ctypes.c_void_p()
call("cuInit", 0)
call("cuDevicePrimaryCtxRetain", ctypes.byref(context), 0)
call("cuCtxSetCurrent", context)
model, count = allocate(asked.mib * MIB), allocate(8)
for number in range(asked.mib):
    store(model + number * MIB, weights(number))
store(count, bytes(8))
if asked.managed:
    call("cuMemAllocManaged", ctypes.byref(ctypes.c_uint64()), ctypes.c_size_t(4096), 1)
if asked.exports:
    call("cuIpcGetMemHandle", ctypes.create_string_buffer(64), ctypes.c_uint64(model))
for _ in range(asked.workers):
    start_worker()
if asked.use_heap:
    threading.Thread(target=cuda.standInUseHeap, daemon=True).start()

with open("ticks", "a", buffering=1) as ticks:
    while not Path("stop").exists():
        tick = int.from_bytes(load(count, 8), "little") + 1
        store(count, tick.to_bytes(8, "little"))
        print(tick, f"{time.time():.3f}", file=ticks)
        time.sleep(0.01)
is_whole = all(load(model + number * MIB, MIB) == weights(number) for number in range(asked.mib))
Path("result").write_text("ok" if is_whole else "the weights have changed")
