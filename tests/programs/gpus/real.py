"""The checks that need a real GPU and PyTorch:  real.py SITUATION [GIB]

`pauses` prints its figures, in seconds. It runs beside a lab, as the situations of cluster.py do.
"""
import ctypes
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

from cluster import Detached, sh
from jobs import Folder, Job, descendants, until

LINK_BYTES_A_SECOND = 10e9 / 8


def training() -> None:
    job = Job([], program="training.py")
    job.goes_on()
    for _ in range(10):
        job.save()
        job.restore()
    (job.folder / "stop").touch()
    assert job.process.wait() == 0, job.lines("said")
    undisturbed = Job([str(len(job.lines("ticks")))], program="training.py")
    assert undisturbed.process.wait() == 0, undisturbed.lines("said")
    job.check_result((undisturbed.folder / "result").read_text())


def server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def answers() -> list[bytes]:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        return [opener.open(f"http://127.0.0.1:{port}/{number}").read() for number in range(3)]
    job = Job(["1", str(port)], program="model.py")
    job.goes_on()
    wanted = answers()
    for _ in range(10):
        job.save()
        job.restore()
        assert answers() == wanted
    job.finish()


def driver(pid: int, *calls: str) -> None:
    cuda = ctypes.CDLL("libcuda.so.1")
    assert cuda.cuInit(0) == 0
    for call in calls:
        assert getattr(cuda, f"cuCheckpointProcess{call}")(pid, (ctypes.c_uint64 * 8)()) == 0, call


def stands(job: Folder, work: Callable[[], object]) -> list[float]:
    """The pauses that the job notices during the work, the longest first."""
    since = time.time()
    work()
    job.goes_on()
    return [pause for pause in job.pauses(since) if pause > 0.1]


def plain_checkpoint(job: Job) -> None:
    driver(job.process.pid, "Lock", "Checkpoint")
    job.save("--leave-running")
    driver(job.process.pid, "Restore", "Unlock")


def plain_move(job: Job) -> None:
    """Sends the image through a pipe at the rate of the link, into a restore that runs at the same time."""
    driver(job.process.pid, "Lock", "Checkpoint")
    words = ["migckpt", "dump", str(job.process.pid), "--to", "-"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, pipesize=1 << 20) as dump:
        restore = subprocess.Popen(["migckpt", "restore", "--own-pids", "-"], stdin=subprocess.PIPE, pipesize=1 << 20)
        assert dump.stdout and restore.stdin
        splice = ctypes.CDLL(None).splice
        begun, sent = time.time(), 0
        while moved := splice(dump.stdout.fileno(), None, restore.stdin.fileno(), None, 1 << 20, 0):
            assert moved > 0
            sent += moved
            time.sleep(max(0, begun + sent / LINK_BYTES_A_SECOND - time.time()))
        restore.stdin.close()
    job.process.wait()
    job.process = restore
    job.started.append(restore)

    def status() -> str:
        return Path(f"/proc/{descendants(restore.pid)[-1]}/status").read_text()
    until("it is restored", lambda: "migckpt" not in status() and "TracerPid:\t0" in status())
    driver(descendants(restore.pid)[-1], "Restore", "Unlock")


def pinned_copy(gib: int) -> float:
    """The time for this much memory to go from the GPU to pinned memory and back."""
    code = """if True:
        import time, torch
        there = torch.empty(1 << 30, dtype=torch.uint8, device="cuda")
        here = torch.empty(1 << 30, dtype=torch.uint8, pin_memory=True)
        for _ in range(3):
            begun = time.time(); here.copy_(there); there.copy_(here); torch.cuda.synchronize(); took = time.time() - begun
        print(took)"""
    return gib * float(subprocess.check_output([sys.executable, "-c", code]))


def tell(what: str, pauses: list[float], beside: list[float] | None = None) -> None:
    ratio = f", {sum(pauses) / sum(beside):.2f} of the plain way" if beside else ""
    print(f"{what:34}{sum(pauses):6.2f} s ({' + '.join(f'{pause:.2f}' for pause in pauses)}){ratio}", flush=True)


def pauses(gib: str) -> None:
    tell(f"{gib} GiB: pinned copy, both ways", [pinned_copy(int(gib))])
    job = Job([gib], program="model.py")
    job.goes_on()
    tell("the driver's calls alone", stands(job, lambda: driver(job.process.pid, "Lock", "Checkpoint", "Restore", "Unlock")))
    tell("plain checkpoint", checkpoint := stands(job, lambda: plain_checkpoint(job)))
    (job.folder / "image/process.img").unlink()
    tell("plain move", move := stands(job, lambda: plain_move(job)))
    job.finish()
    ours = Detached(gib, program="model.py").start("-A 1h -C saved")
    tell("first checkpoint", stands(ours, ours.checkpoint), checkpoint)
    tell("repeated checkpoint", stands(ours, ours.checkpoint), checkpoint)
    tell("move", stands(ours, lambda: sh(f"mosctl rehome {ours.name} node2")), move)
    ours.finish()


if __name__ == "__main__":
    try:
        globals()[sys.argv[1]](*sys.argv[2:])
    finally:
        Job.end_all()
