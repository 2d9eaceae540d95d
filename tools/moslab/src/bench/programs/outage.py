"""Begins a request to each HOST:PORT of its arguments every 20 ms, until its input ends.
Prints for each for how long requests have failed, s."""

import http.client
import json
import select
import sys
import threading
import time

failures: dict[str, list[float]] = {address: [] for address in sys.argv[1:]}


def ask(address: str) -> None:
    begun = time.monotonic()
    try:
        connection = http.client.HTTPConnection(address, timeout=0.9)
        connection.request("GET", "/", headers={"Connection": "close"})
        if connection.getresponse().status == 200:
            return
    except (OSError, http.client.HTTPException):
        pass
    failures[address].append(begun)


print("ready", flush=True)
while not select.select([sys.stdin], [], [], 0.02)[0]:
    for one in failures:
        threading.Thread(target=ask, args=[one]).start()
time.sleep(1)
print(json.dumps([max(begun) - min(begun) + 0.02 if begun else 0 for begun in failures.values()]))
