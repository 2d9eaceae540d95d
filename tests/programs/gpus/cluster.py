"""Saves and moves the GPU jobs of a cluster:  cluster.py SITUATION

Each function is a situation. It runs beside the lab that $MOSLAB_NAME names, whose nodes have GPUs and share the folder /data.
"""
import json
import os
import shlex
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from jobs import HERE, PATIENCE, Folder, until

MOSLAB = os.environ.get("MOSLAB", "moslab")
DATA = Path(f"/var/lib/moslab/{os.environ.get('MOSLAB_NAME')}/shared/data")


def sh(line: str, node: str = "node1", user: str = "nobody", status: int = 0) -> str:
    done = subprocess.run([MOSLAB, "exec", "--user", user, node, "--", "bash", "-c", line], stdin=subprocess.DEVNULL,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=2 * PATIENCE)
    assert done.returncode == status, f"`{line}` ended with {done.returncode}: {done.stdout}"
    return done.stdout.strip()


class ClusterJob(Folder):
    """A program in the shared folder."""

    def __init__(self, *options: str, program: str = "counter.py", opts_in: bool = True) -> None:
        super().__init__(DATA)
        shutil.copy(HERE / program, self.folder)
        self.enter = f"cd /data/{self.folder.name}; export HOME=$PWD MOS_SAVE_GPUS={int(opts_in)};"
        self.command = shlex.join([sys.executable, "-B", program, *options])

    def stop(self) -> None:
        self.goes_on()
        (self.folder / "stop").touch()


class Queued(ClusterJob):
    def submit(self, options: str = "", gpus: str = "gpu:1") -> "Queued":
        self.number = sh(f"{self.enter} mosq submit --gres {gpus} -o out {options} {self.command}").split()[-1]
        self.goes_on()
        return self

    def entry(self) -> dict[str, Any]:
        return dict(json.loads(sh(f"mosq show {self.number} --json"))["entries"][0])

    def reaches(self, state: str) -> dict[str, Any]:
        until(f"job {self.number} is {state}", lambda: self.entry()["state"] == state)
        return self.entry()

    def gpu(self) -> tuple[str, int]:
        share = self.entry()["shares"][0]
        return share["node"], share["gpus"][0]["number"]

    def run_out_of_time(self) -> dict[str, Any]:
        sh(f"mosq update {self.number} -t 1s", user="root")
        return self.reaches("timeout")

    def finish(self) -> None:
        self.stop()
        until(f"job {self.number} has ended", lambda: self.entry()["state"] != "running")
        assert self.entry()["state"] == "completed", (self.entry(), self.lines("out"))
        self.check_result()


def time_limit() -> None:
    job = Queued("--workers", "1").submit("-m 1G")
    for _ in range(2):
        entry = job.run_out_of_time()
        assert entry["is_saved"], entry
        sh(f"mosq resume {job.number} -t 1h")
        job.goes_on()
    job.finish()


def resumed_on_another_gpu_of_its_type() -> None:
    """The node has an H200, a T4 and another H200."""
    job = Queued().submit()
    assert job.gpu() == ("node1", 0)
    job.run_out_of_time()
    others = [Queued().submit(gpus="gpu:h200:1") for _ in range(2)]
    sh(f"mosq resume {job.number} -t 1h")
    assert "resources" in sh(f"mosq why {job.number}")
    others[1].finish()
    job.goes_on()
    assert job.gpu() == ("node1", 2)
    job.finish()
    others[0].finish()


def more_gpu_memory_than_main_memory() -> None:
    """The copy of its GPU memory counts neither against its reservation nor against its control group's limit."""
    job = Queued("--mib", "1200").submit("-m 1300M")
    reserved = job.entry()["shares"][0]["memory"]
    assert job.run_out_of_time()["is_saved"], job.entry()
    sh(f"mosq resume {job.number} -t 1h")
    job.goes_on()
    assert job.entry()["shares"][0]["memory"] == reserved
    job.finish()


def preemption() -> None:
    job = Queued().submit("-m 1G --on node1")
    waiter = "sh -c 'until [ -e done ]; do sleep 0.1; done'"
    sh(f"cd /data; mosq submit --urgent --on node1 --gres gpu:1 -o /dev/null {waiter}", user="root")
    job.reaches("parked")
    (DATA / "done").touch()
    job.finish()


def evacuation() -> None:
    """Node 1 has no GPU of the job's type, and the others have one."""
    sh("mosctl drain node3", user="root")
    job = Queued("--workers", "1").submit("-m 1G --not-on node1")
    for node, other in (("node2", "node3"), ("node3", "node2")):
        assert job.gpu()[0] == node
        sh(f"mosctl undrain {other} && mosctl evacuate {node}", user="root")
        job.goes_on()
    subprocess.run([MOSLAB, "kill", "node3"], check=True)
    job.finish()


def evacuation_without_a_free_gpu() -> None:
    """Each of two nodes has one GPU."""
    other, job = Queued().submit("--on node1"), Queued().submit()
    assert "GPU" in sh("mosctl evacuate node2", user="root", status=4)
    other.finish()
    sh("echo breaks >/run/stand-in-gpus/fault", user="root")
    assert "could not give" in sh("mosctl evacuate node2", user="root", status=4)
    job.goes_on()
    sh("rm /run/stand-in-gpus/fault && mosctl evacuate node2", user="root")
    assert job.gpu() == ("node1", 0)
    job.finish()


def refusals() -> None:
    for job, why in ((Queued("--managed"), "managed memory"), (Queued(opts_in=False), "saving GPUs is off")):
        job.submit()
        entry = job.run_out_of_time()
        assert not entry["is_saved"] and why in entry["note"], entry


class Detached(ClusterJob):
    def start(self, options: str = "") -> "Detached":
        self.name = f"job:{self.folder.name}"
        sh(f"{self.enter} mosrun --detach -J {self.folder.name} -o out {options} {self.command}")
        self.goes_on()
        return self

    def checkpoint(self) -> int:
        """Takes a checkpoint, and returns the bytes that it has added."""
        def files() -> dict[Path, int]:
            return {path: path.stat().st_size for path in (self.folder / "saved").rglob("*") if path.is_file()}
        before = files()
        sh(f"mosctl checkpoint {self.name}")
        return sum(size for path, size in files().items() if path not in before)

    def finish(self) -> None:
        self.stop()
        until("it has its result", (self.folder / "result").exists)
        sh(f"mosctl wait {self.name}", node="node2")
        self.check_result()


def checkpoints_and_a_crash() -> None:
    job = Detached("--mib", "256", "--workers", "1").start("-A 1h -C saved")
    job.checkpoint()
    for _ in range(2):
        job.goes_on()
        added = job.checkpoint()
        assert added < 32 << 20, f"the unchanged weights were written again: {added} bytes"
    job.goes_on()
    subprocess.run([MOSLAB, "kill", "node1"], check=True)
    with ThreadPoolExecutor() as pool:
        restored, last = pool.submit(sh, f"{job.enter} mosrun -R saved", "node2"), job.lines("ticks")[-1]
        until("it has resumed", lambda: restored.done() or job.lines("ticks")[-1] != last)
        (job.folder / "stop").touch()
        restored.result()
    job.check_result()


def sent_bytes(node: str) -> int:
    line = next(line for line in sh("cat /proc/net/dev", node).splitlines() if "eth0" in line)
    return int(line.split()[9])


def gpu_memory_is_sent_once() -> None:
    job = Detached("--mib", "1024").start()
    before = sent_bytes("node1")
    sh(f"mosctl rehome {job.name} node2")
    assert sent_bytes("node1") - before < 1300 << 20
    job.finish()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
