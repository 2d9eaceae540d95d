import multiprocessing, sqlite3
from multiprocessing.shared_memory import SharedMemory
def count(job):
    name, numbers, lock = job; memory = SharedMemory(name)
    with lock: memory.buf[0] += 1; numbers.append(memory.buf[0])
if __name__ == "__main__":
    wait("0")
    memory, manager = SharedMemory(create=True, size=5000), multiprocessing.Manager()
    pools = [multiprocessing.get_context(way).Pool(2) for way in ("fork", "spawn", "forkserver")]
    numbers, lock = manager.list(), manager.Lock()
    base = sqlite3.connect("base"); base.executescript("pragma journal_mode=wal; create table t (n)")
    for step in range(1, 6):
        for pool in pools: pool.map(count, [(memory.name, numbers, lock)] * 4)
        base.execute("insert into t values (?)", (step,)); base.commit()
        if step < 5: wait(str(step))
    print(list(numbers) == list(range(1, 61)), memory.buf[0], *base.execute("select sum(n) from t").fetchone())
    memory.unlink()
