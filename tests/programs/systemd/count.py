"""Counts until the file `enough` is there. Each line begins with a word that is chosen at the start, so a new start shows."""

import itertools
import os
import secrets
import time

start = secrets.token_hex(4)
for number in itertools.count(1):
    print(start, number, flush=True)
    if os.path.exists("enough"):
        break
    time.sleep(0.05)
