"""Ranks exchange random objects in several ways until the file `end` is there. Each can compute what the others have sent."""
import os
import random
import time
from pathlib import Path

from mpi4py import MPI

world = MPI.COMM_WORLD
rank, size = world.rank, world.size
before, after = (rank - 1) % size, (rank + 1) % size


def block(step: int, source: int, target: int) -> bytes:
    dice = random.Random(f"{step} {source} {target}")
    return dice.randbytes(1 << dice.randrange(18))


window = MPI.Win.Create(memory := bytearray(8), comm=world)
step = 0
while not world.bcast(rank == 0 and os.path.exists("end")):
    got = world.alltoall([block(step, rank, other) for other in range(size)])
    assert got == [block(step, other, rank) for other in range(size)]
    sending = world.isend(block(step, rank, after), after)
    assert world.recv(source=before) == block(step, before, rank)
    sending.wait()
    assert world.allreduce(step * rank) == step * sum(range(size))
    window.Fence()
    window.Put((step + rank).to_bytes(8, "little"), after)
    window.Fence()
    assert int.from_bytes(memory, "little") == step + before
    if step == 0:
        Path(f"rank{rank}").write_text(f"{os.getpid()}\n")
    step += 1
    time.sleep(0.005)
window.Free()
if rank == 0:
    print("right")
