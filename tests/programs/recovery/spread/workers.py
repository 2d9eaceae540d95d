"""Three workers write files in turn: their own, a common log, and their parts of new ones. Each round waits for a file `goN`."""
import os
import signal
import sys
import time
from pathlib import Path

ROUNDS, STEPS = 4, 3


def work(number: int, orders: int, answers: int) -> None:
    with open(f"own{number}", "a", buffering=1) as own:
        while step := os.read(orders, 1):
            print(step[0], file=own)
            with open("common", "a") as common:
                print(step[0], number, file=common)
            folder = Path(f"step{step[0]}")
            if number == 0:
                folder.mkdir()
            field = os.open(folder / "field", os.O_WRONLY | (os.O_CREAT | os.O_EXCL if number == 0 else 0))
            os.pwrite(field, b"%d" % number, number)
            os.close(field)
            os.write(answers, step)


workers: list[tuple[int, int]] = []
for number in range(3):
    (orders, order), (answer, answers) = os.pipe(), os.pipe()
    if os.fork() == 0:
        for fd in [order, *(other for other, _ in workers)]:
            os.close(fd)
        work(number, orders, answers)
        os._exit(0)
    workers.append((order, answer))

signal.signal(signal.SIGUSR1, lambda *_: print("signal", flush=True))
for step in range(ROUNDS * STEPS):
    while not os.path.exists(f"go{step // STEPS}"):
        time.sleep(0.02)
    for order, answer in workers:
        os.write(order, bytes([step]))
        os.read(answer, 1)
    print("step", step, flush=True)
sys.exit(7)
