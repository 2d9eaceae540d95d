"""Changes its $TMPDIR in many ways, and checks it against its memory before each step. Counts until /data/end is there."""

import itertools
import mmap
import os
import time

os.chdir(os.environ["TMPDIR"])
# A journal has no copy of a file of this size.
LARGE = 5 << 20
with open("mapped", "wb+") as file:
    file.truncate(4096)
    mapped = mmap.mmap(file.fileno(), 0)
with open("large", "wb") as made:
    made.write(bytes(LARGE))
steps = open("steps", "wb+", buffering=0)
os.mkdir("folder-0")
os.symlink("0", "link")
first = [os.stat(name) for name in (".", "large", "steps")]
for step in itertools.count():
    assert all(map(os.path.samestat, first, map(os.stat, (".", "large", "steps"))))
    assert sorted(os.listdir()) == [f"folder-{step}", "large", "link", "mapped", "steps"], os.listdir()
    assert (os.readlink("link"), os.path.getsize("steps"), steps.tell()) == (str(step), step, step)
    assert os.listdir(f"folder-{step}") == [str(step)][:step]
    with open("large", "rb+") as large, open("mapped", "rb") as same:
        large.seek(LARGE // 2)
        assert large.read(8) == same.read(8) == mapped[:8] == step.to_bytes(8)
        if os.path.exists("/data/end"):
            break
        large.seek(LARGE // 2)
        large.write((step + 1).to_bytes(8))
    mapped[:8] = (step + 1).to_bytes(8)
    steps.write(b".")
    os.remove("link")
    os.symlink(str(step + 1), "link")
    os.rename(f"folder-{step}", f"folder-{step + 1}")
    open(f"folder-{step + 1}/{step + 1}", "x").close()
    if step:
        os.remove(f"folder-{step + 1}/{step}")
    print(step + 1, flush=True)
    time.sleep(0.02)
