"""Counts in the second thread of a child until the file `end` is there, and ends with status 3."""

import itertools
import os
import threading
import time


def count() -> None:
    for number in itertools.count(1):
        if os.path.exists("end"):
            return
        print(number, flush=True)
        time.sleep(0.02)


if os.fork() == 0:
    threading.Thread(target=count).start()
else:
    os._exit(3 + os.wait()[1])
