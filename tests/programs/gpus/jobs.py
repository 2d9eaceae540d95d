"""Starts programs that use a GPU, and saves and restores them with `migckpt`."""
import itertools
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
NOBODY = 65534
PATIENCE = float(os.environ.get("SYSTEST_PATIENCE", 180))
os.environ["MOS_SAVE_GPUS"] = "1"
# The address of a staging area in /proc/PID/maps.
STAGING = re.compile(r"^3f0[0-9a-f]{9}-", re.M)


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.02)


def descendants(pid: int) -> list[int]:
    lists = (path.read_text().split() for path in Path(f"/proc/{pid}/task").glob("*/children"))
    return [pid, *(below for children in lists for child in children for below in descendants(int(child)))]


class Folder:
    """The folder of a program that counts in the file `ticks`, ends when the file `stop` appears, and writes `result`."""

    numbers = itertools.count()

    def __init__(self, above: Path) -> None:
        self.folder = above / f"job{os.getpid()}-{next(self.numbers)}"
        self.folder.mkdir()
        self.folder.chmod(0o777)

    def lines(self, name: str) -> list[str]:
        path = self.folder / name
        return path.read_text().split("\n")[:-1] if path.exists() else []

    def goes_on(self) -> None:
        before = len(self.lines("ticks"))
        until(f"{self.folder.name} counts on", lambda: len(self.lines("ticks")) > before + 2)

    def pauses(self, since: float) -> list[float]:
        """The times between its ticks after a moment, the longest first."""
        times = [float(line.split()[1]) for line in self.lines("ticks")]
        return sorted((end - start for start, end in itertools.pairwise(times) if end > since), reverse=True)

    def check_result(self, wanted: str = "ok") -> None:
        ticks = [int(line.split()[0]) for line in self.lines("ticks")]
        assert ticks and ticks == list(range(1, len(ticks) + 1)), "ticks are missing or doubled"
        assert len(self.lines("starts")) == 1, "it has started again"
        assert (self.folder / "result").read_text() == wanted, (self.folder / "result").read_text()


class Job(Folder):
    """Such a program on this machine, or the `migckpt restore` that waits for it."""

    started: list[subprocess.Popen[bytes]] = []

    def __init__(self, options: list[str], program: str = "counter.py", user: int | None = None) -> None:
        super().__init__(Path.cwd())
        self.user = user
        (self.folder / "said").touch()
        (self.folder / "said").chmod(0o666)
        self.process = self.start(sys.executable, str(HERE / program), *options)

    def rights(self) -> dict[str, Any]:
        return {} if self.user is None else {"user": self.user, "group": self.user, "extra_groups": []}

    def start(self, *words: str) -> subprocess.Popen[bytes]:
        with open(self.folder / "said", "a") as said:
            process = subprocess.Popen(words, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=said, stderr=said,
                                       start_new_session=True, **self.rights())
        self.started.append(process)
        return process

    def goes_on(self) -> None:
        before = len(self.lines("ticks"))
        until("the job counts on", lambda: len(self.lines("ticks")) > before + 2 or self.process.poll() is not None)
        assert self.process.poll() is None, f"the job has ended with {self.process.returncode}: {self.lines('said')}"

    def migckpt(self, *words: str, status: int = 0) -> str:
        done = subprocess.run(["migckpt", *words], cwd=self.folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                              stderr=subprocess.STDOUT, text=True, timeout=PATIENCE, **self.rights())
        assert done.returncode == status, f"migckpt {' '.join(words)} ended with {done.returncode}: {done.stdout}"
        return str(done.stdout)

    def dump_words(self, *options: str) -> list[str]:
        return ["dump", str(self.process.pid), "--tree", "--replace", "--to", "image", *options]

    def save(self, *options: str) -> dict[str, Any]:
        report = self.migckpt(*self.dump_words("--json", *options))
        if "--leave-running" not in options:
            self.process.wait()
        return dict(json.loads(report.splitlines()[0]))

    def is_refused(self, why: str, status: int = 4) -> None:
        said = self.migckpt(*self.dump_words(), status=status)
        assert why in said and "next:" in said, said
        assert not (self.folder / "image/process.img").exists()

    def restore(self, *options: str) -> None:
        self.process = self.start("migckpt", "restore", "--own-pids-if-taken", *options, "image")
        self.goes_on()

    def kill(self) -> None:
        for pid in descendants(self.process.pid):
            os.kill(pid, 9)
        self.process.wait()

    def has_staging(self) -> bool:
        return any(STAGING.search(Path(f"/proc/{pid}/maps").read_text()) for pid in descendants(self.process.pid))

    def finish(self, wanted: str = "ok") -> None:
        self.goes_on()
        until("its staging area is gone", lambda: not self.has_staging())
        (self.folder / "stop").touch()
        assert self.process.wait(PATIENCE) == 0, self.lines("said")
        self.check_result(wanted)

    @classmethod
    def end_all(cls) -> None:
        for process in cls.started:
            if process.poll() is None:
                for pid in descendants(process.pid):
                    os.kill(pid, 9)
                process.wait()
