"""Saves and restores programs that use a GPU:  saving.py SITUATION

Each function is a situation. Those that touch the folder $STAND_IN_GPUS need the stand-ins for NVIDIA's libraries, and the others
run on a real GPU too. The working directory must be empty, and open to all users.
"""
import os
import signal
import subprocess
import sys
from pathlib import Path

from jobs import NOBODY, Job, descendants, until

GPUS = Path(os.environ.get("STAND_IN_GPUS", "/run/stand-in-gpus"))
LOCK, CHECKPOINT, RESTORE, UNLOCK = 1, 2, 3, 4


def running(*options: str, user: int | None = None) -> Job:
    job = Job(list(options), user=user)
    job.goes_on()
    return job


def again_and_again() -> None:
    job = running("--workers", "2")
    for options in ("", "--own-pids", ""):
        assert job.save()["gpu_bytes"] >= 32 << 20
        job.migckpt("verify", "image")
        job.restore(*options.split())
    job.finish()


def as_an_ordinary_user() -> None:
    job = running("--workers", "1", user=NOBODY)
    job.user = None
    job.migckpt("dump", str(job.process.pid), "--tree", "--leave-running", "--to", "by-root")
    job.user = NOBODY
    for _ in range(2):
        job.save()
        job.restore()
    job.save("--leave-running")
    job.finish()


def left_running() -> None:
    job = running("--workers", "1")
    for _ in range(3):
        job.save("--leave-running")
        job.goes_on()
        assert not job.has_staging()
    job.kill()
    assert "GPU  " in job.migckpt("inspect", "image")
    job.migckpt("restore", "--dry-run", "--truncate-outputs", "--own-pids", "image")
    job.restore("--truncate-outputs", "--own-pids")
    job.finish()


def managed_memory() -> None:
    job = running("--managed")
    job.is_refused("managed memory")
    assert "managed memory" in job.migckpt("inspect", "--pid", str(job.process.pid))
    job.finish()


def exported_memory() -> None:
    job = running("--exports")
    job.is_refused("shares GPU memory")
    job.finish()


def off_by_default() -> None:
    del os.environ["MOS_SAVE_GPUS"]
    job = running()
    job.is_refused("MOS_SAVE_GPUS=1")
    job.finish()


def stopped() -> None:
    job = running()
    job.process.send_signal(signal.SIGSTOP)
    until("it stands", lambda: "\tT " in Path(f"/proc/{job.process.pid}/status").read_text())
    job.is_refused("is stopped")
    job.process.send_signal(signal.SIGCONT)
    job.finish()


def suspended() -> None:
    job = running("--workers", "1")
    pid = str(job.process.pid)
    assert "is not suspended" in job.migckpt("gpu", "resume", pid)
    job.migckpt("gpu", "suspend", pid)
    links = [os.readlink(fd) for one in descendants(job.process.pid) for fd in Path(f"/proc/{one}/fd").iterdir()]
    assert not any(link.startswith("/dev/nvidia") for link in links), links
    job.migckpt("gpu", "resume", pid)
    job.goes_on()
    job.migckpt("gpu", "suspend", pid)
    job.save()
    job.restore()
    job.finish()


def full_disk() -> None:
    job = running("--mib", "256")
    image = job.folder / "image"
    image.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m", "small", image], check=True)
    try:
        job.is_refused("No space left", status=1)
        assert "No space left" in job.migckpt(*job.dump_words("--leave-running"), status=1)
    finally:
        subprocess.run(["umount", image], check=True)
    job.finish()


def a_thread_holds_a_lock_of_the_driver() -> None:
    job = running("--use-heap")
    for _ in range(4):
        job.save("--leave-running")
        job.save()
        job.restore()
    job.finish()


def occupy(gpu: int) -> Path:
    use = GPUS / f"{gpu}/processes/1"
    use.write_text(f"{(GPUS / f'{gpu}/memory').read_text().strip()} 100\n")
    return use


def users_of(gpu: int) -> list[str]:
    return [path.name for path in (GPUS / f"{gpu}/processes").iterdir()]


def on_another_gpu() -> None:
    job = running()
    pid = str(job.process.pid)
    assert pid in users_of(0)
    job.save()
    occupy(0)
    second = occupy(1)
    assert "MiB are free" in job.migckpt("restore", "image", status=4)
    second.unlink()
    for file, other, why in ((GPUS / "driver", "999.1", "driver"), (GPUS / "1/name", "Tesla T4", "can open 1")):
        before = file.read_text()
        file.write_text(other)
        said = job.migckpt("restore", "image", status=4)
        assert why in said or "MiB are free" in said, said
        file.write_text(before)
    job.restore()
    assert pid in users_of(1) and pid not in users_of(0)
    job.finish()


def the_driver_fails() -> None:
    job, fault = running(), GPUS / "fault"
    for name, why in (("busy", "did not finish in time"), ("refuses", "cuCheckpointProcessCheckpoint failed")):
        fault.write_text(name)
        job.is_refused(why, status=1)
        job.goes_on()
    fault.write_text("breaks")
    assert "was saved, but" in job.migckpt(*job.dump_words("--leave-running"), status=1)
    job.kill()
    assert "the image is as it was" in job.migckpt("restore", "image", status=1)
    fault.unlink()
    job.restore("--truncate-outputs")
    job.finish()


def held_at(job: Job, action: int, *words: str) -> subprocess.Popen[bytes]:
    """Starts `migckpt`, and waits until the driver is in the middle of an action. It goes on when `hold-ACTION` is gone."""
    (GPUS / "held").unlink(missing_ok=True)
    (GPUS / f"hold-{action}").touch()
    command = job.start("migckpt", *words)
    until(f"the driver is at action {action}", (GPUS / "held").exists)
    return command


def another_program_takes_the_gpu() -> None:
    job = running()
    command = held_at(job, CHECKPOINT, *job.dump_words("--leave-running"))
    use = occupy(0)
    (GPUS / f"hold-{CHECKPOINT}").unlink()
    assert command.wait() == 1 and "another program has taken its GPU" in "".join(job.lines("said"))
    job.migckpt("verify", "image")
    use.unlink()
    job.finish()


def migckpt_is_killed_at_each_step() -> None:
    job = running()
    for action in (LOCK, CHECKPOINT, RESTORE, UNLOCK):
        for victims in (slice(0, 1), slice(1, 2), slice(0, 2)):
            command = held_at(job, action, *job.dump_words("--leave-running"))
            # The command, and its worker.
            for pid in descendants(command.pid)[victims]:
                os.kill(pid, signal.SIGKILL)
            (GPUS / f"hold-{action}").unlink()
            command.wait()
            job.goes_on()
            until("its staging area is gone", lambda: not job.has_staging())
    job.save()
    for action in (RESTORE, UNLOCK):
        command = held_at(job, action, "restore", "image")
        command.kill()
        command.wait()
        (GPUS / f"hold-{action}").unlink()
        until("the half-restored process is gone", lambda: not Path(f"/proc/{job.process.pid}").exists())
    job.restore()
    job.finish()


if __name__ == "__main__":
    try:
        globals()[sys.argv[1]]()
    finally:
        Job.end_all()
