"""Has two seccomp filters that refuse mkdir(2) with different errors, and one of them uname(2) too."""

import ctypes
import errno
import os
import struct
import subprocess
import time

LIBC = ctypes.CDLL(None, use_errno=True)
MKDIR, UNAME = 83, 63


def refuse(calls: list[int], error: int) -> None:
    steps = [(0x20, 0, 0, 0)]
    for number in calls:
        steps += [(0x15, 0, 1, number), (0x06, 0, 0, 0x50000 | error)]
    steps.append((0x06, 0, 0, 0x7FFF0000))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    assert LIBC.prctl(22, 2, struct.pack("HP", len(steps), ctypes.addressof(code)), 0, 0) == 0


def error_of(number: int) -> str:
    result = LIBC.syscall(number, ctypes.create_string_buffer(b"made", 512), 0o700)
    return errno.errorcode[ctypes.get_errno()] if result else "done"


assert LIBC.prctl(38, 1, 0, 0, 0) == 0
refuse([MKDIR, UNAME], errno.EXDEV)
refuse([MKDIR], errno.EMLINK)
open("ready", "w").close()
step = 1
while not os.path.exists("stop"):
    if os.path.exists(f"ask.{step}"):
        child = subprocess.run(["mkdir", "made"], capture_output=True, text=True)
        print(error_of(MKDIR), error_of(UNAME), "Too many links" in child.stderr)
        open(f"done.{step}", "w").close()
        step += 1
    time.sleep(0.02)
