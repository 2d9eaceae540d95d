"""Kills a writing job at random moments, damages what a loss of power could damage, and restores it.

    crashes.py FIRST_SEED RUNS     prints `exact N refused M`, or the first wrong run
    crashes.py job STYLES          the job
"""
import json
import os
import random
import shutil
import subprocess
import sys
import time
from pathlib import Path

STEPS = 150
STYLES = ["open-log", "closed-log", "records", "replaced", "pieces", "queue"]


def job(styles: list[str]) -> None:
    """Each result depends on the files as well as on the memory, so a change that is made twice shows."""
    log, records = os.open("log", os.O_WRONLY | os.O_APPEND), os.open("records", os.O_RDWR)
    for step in range(STEPS):
        if "open-log" in styles:
            os.write(log, b"%d\n" % step)
        if "closed-log" in styles:
            with open("results", "a") as results:
                results.write(f"{step}\n")
        if "records" in styles:
            at = step % 64 * 4096
            os.pwrite(records, bytes([(os.pread(records, 1, at)[0] + step) % 256]), at)
        if "replaced" in styles:
            Path("state.new").write_text(Path("state").read_text() + "x")
            os.rename("state.new", "state")
        if "pieces" in styles and step % 5 == 0:
            os.mkdir(f"piece{step}")
            Path(f"piece{step}/data").write_text(str(step))
        if "queue" in styles:
            Path(f"task{step + 1}").write_text(Path(f"task{step}").read_text() + "y")
            os.unlink(f"task{step}")
        while step == STEPS - 1 and not os.path.exists("../end"):
            time.sleep(0.005)
        time.sleep(0 if os.path.exists("../end") else 0.004)


def prepare(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for name, contents in [("log", b""), ("results", b""), ("records", bytes(64 * 4096)), ("state", b""), ("task0", b"")]:
        (folder / name).write_bytes(contents)


def contents(folder: Path) -> dict[str, bytes | None]:
    return {str(path.relative_to(folder)): path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


def damage(chance: random.Random, work: Path, series: Path) -> str:
    """What was written after the last checkpoint may not have reached the disk."""
    saved = json.loads(max(series.glob("*/*.json")).read_text())["unix_ms"] / 1000
    journals = sorted(series.glob("*/*.journal"))
    young = sorted(path for path in work.rglob("*") if path.is_file() and path.stat().st_mtime > saved + 0.02)
    how = chance.choice(["nothing", "nothing", "short journal", "no journal", "short file"])
    victims = young if how == "short file" else journals
    if how == "nothing" or not victims:
        return "nothing"
    victim = chance.choice(victims)
    if how == "no journal":
        victim.unlink()
    else:
        os.truncate(victim, chance.randint(0, victim.stat().st_size))
    return f"{how} ({victim.name})"


def run(seed: int) -> str:
    chance, top = random.Random(seed), Path(f"run{os.getpid()}").absolute()
    shutil.rmtree(top, ignore_errors=True)
    work, series, name = top / "work", top / "series", f"crash{seed}"
    styles = chance.sample(STYLES, chance.randint(1, 3))
    command = [sys.executable, "-S", os.path.abspath(__file__), "job", ",".join(styles)]
    quiet = subprocess.DEVNULL
    prepare(work)
    options = ["-J", name, "-A", "150ms", "-C", str(series), "--restart", "never"]
    first = subprocess.Popen(["mosrun", *options, *command], cwd=work, stdin=quiet, stdout=quiet, stderr=quiet)
    while not list(series.glob("*/*.json")):
        assert first.poll() is None, f"seed {seed}: the job has ended with {first.returncode}"
        time.sleep(0.005)
    way = ["node2", "home"][:chance.choice([0, 0, 1, 2])]
    for node in way:
        time.sleep(chance.uniform(0, 0.1))
        subprocess.run(["migrate", f"job:{name}", node], stdout=quiet, check=True)
    time.sleep(chance.uniform(0, 0.3))
    first.kill()
    first.wait()
    # The writers of its journals outlive the job by a moment.
    subprocess.run(["sh", "-c", 'for one in "$0"/*/*.journal; do flock -s "$one" true; done', series], check=False)
    damaged = damage(chance, work, series)
    (top / "end").touch()
    restored = subprocess.run(["mosrun", "-R", series], cwd=work, stdin=quiet, capture_output=True, text=True, timeout=60)
    prepare(top / "undisturbed")
    subprocess.run(command, cwd=top / "undisturbed", check=True)
    got, wanted = contents(work), contents(top / "undisturbed")
    if restored.returncode == 4 and "--changed-files" in restored.stderr:
        print(f"seed {seed}: {styles} {way} {damaged}: {restored.stderr}", file=sys.stderr)
        return "refused"
    wrong = sorted(path for path in got.keys() | wanted.keys() if got.get(path, 0) != wanted.get(path, 0))
    if restored.returncode != 0 or wrong:
        sys.exit(f"seed {seed}: {styles} by way of {way}, {damaged}: status {restored.returncode}, {wrong}\n{restored.stderr}")
    return "exact"


if sys.argv[1] == "job":
    job(sys.argv[2].split(","))
else:
    verdicts = [run(seed) for seed in range(int(sys.argv[1]), int(sys.argv[1]) + int(sys.argv[2]))]
    print("exact", verdicts.count("exact"), "refused", verdicts.count("refused"))
