# Pools, managers and a database in WAL mode come and go: semaphores and files mapped shared, Unix sockets with names.
import mmap, multiprocessing, os, sqlite3, tempfile


def count(job):
    folder, numbers, lock = job
    with lock, open(folder + "/count", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[0] += 1
        os.pwrite(file.fileno(), memory[:1] * 4096, 4096)
        numbers.append(memory[5000])
    base = sqlite3.connect(folder + "/base", timeout=600)
    with base:
        base.execute("insert into t values (1)")
    base.close()


if __name__ == "__main__":
    for way in "fork", "forkserver", "fork":
        context = multiprocessing.get_context(way)
        with tempfile.TemporaryDirectory() as folder, context.Manager() as manager, context.Pool(2) as pool:
            with open(folder + "/count", "wb") as file:
                file.truncate(8192)
            base = sqlite3.connect(folder + "/base")
            base.executescript("pragma journal_mode=wal; create table t (n)")
            numbers, lock = manager.list(), manager.Lock()
            pool.map(count, [(folder, numbers, lock)] * 20)
            print(list(numbers), *base.execute("select sum(n) from t"), *base.execute("pragma integrity_check"))
            base.close()
