"""Keeps files of its $TMPDIR open, and compares their numbers with the first ones until the file `end` is there."""

import os
import resource
import sqlite3
import time
from pathlib import Path


def numbers(found: os.stat_result) -> tuple[int, int, int]:
    return found.st_dev, found.st_ino, found.st_ctime_ns


def cpu_time() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


def main() -> None:
    scratch = Path(os.environ["TMPDIR"])
    (scratch / "closed").mkdir()
    for number in range(300):
        (scratch / "closed" / str(number)).touch()
    paths = [scratch / "closed", *(scratch / "closed").iterdir()]
    first = [numbers(path.lstat()) for path in paths]
    database = sqlite3.connect(scratch / "rows.db", isolation_level=None)
    database.execute("pragma synchronous = off")
    database.execute("create table t (n)")
    rows, used = 0, 0.0
    with paths[0].joinpath("0").open() as held, open("input") as shared:
        in_use = [numbers(os.fstat(file.fileno())) for file in (held, shared)]
        while not os.path.exists("end"):
            database.execute("insert into t values (1)")
            rows += 1
            changed = [(path, was, now) for path, was in zip(paths, first) if (now := numbers(path.lstat())) != was]
            assert not changed, (len(changed), changed[:3])
            assert [numbers(os.fstat(file.fileno())) for file in (held, shared)] == in_use
            assert numbers(os.stat("input")) == in_use[1]
            assert cpu_time() >= used
            used = cpu_time()
            print(rows, flush=True)
            time.sleep(0.02)
    assert database.execute("select count(*) from t").fetchone() == (rows,)


main()
