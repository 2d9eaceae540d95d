"""What the victims in Python have in common: their size and their numbers, and an end when they are told."""
import json
import os
import random
import signal
import sys
import time

wanted_bytes = int(sys.argv[1]) << 20
numbers = random.Random(int(sys.argv[2]))
ended = False


def end(*_):
    global ended
    ended = True


signal.signal(signal.SIGTERM, end)


def resident_bytes():
    with open("/proc/self/statm") as statm:
        return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


