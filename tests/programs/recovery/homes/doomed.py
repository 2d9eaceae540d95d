#!/usr/bin/python3
"""Stands in for migckpt, and has the kernel kill `migckpt hand-over` at the step that /tmp/step names."""

import ctypes
import os
import signal
import struct
import sys

LOAD, AND, IF_EQUAL, RETURN = 0x20, 0x54, 0x15, 0x06
KILL_PROCESS, ALLOW = 0x80000000, 0x7FFF0000
# The number of a system call, the index of an argument, and the bits that count with their value (seccomp(2)).
STEPS = {"offer": (257, 2, os.O_EXCL, os.O_EXCL), "discard": (62, 1, 0xFF, signal.SIGKILL)}

if sys.argv[1] == "hand-over" and "--thaw" not in sys.argv:
    call, argument, mask, value = STEPS[open("/tmp/step").read().strip()]
    code = [(LOAD, 0, 0, 0), (IF_EQUAL, 0, 4, call), (LOAD, 0, 0, 16 + 8 * argument), (AND, 0, 0, mask)]
    code += [(IF_EQUAL, 0, 1, value), (RETURN, 0, 0, KILL_PROCESS), (RETURN, 0, 0, ALLOW)]
    words = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *one) for one in code))
    prctl = ctypes.CDLL(None).prctl
    # PR_SET_NO_NEW_PRIVS, and PR_SET_SECCOMP.
    assert prctl(38, 1, 0, 0, 0) == 0 and prctl(22, 2, struct.pack("HP", len(code), ctypes.addressof(words))) == 0
os.execv("/tmp/migckpt", sys.argv)
