"""Gives the same descriptors, and its working directory, to two things by turns until the file `stop` is there.

A move looks at a process while it runs, and again when it stands. Both looks may agree although all was different in between.
"""
import mmap, os, random

top = os.getcwd()
texts = [b"short", b"long" * 3000]
pipes = [os.pipe2(os.O_NONBLOCK) for _ in texts]
for which, text in enumerate(texts):
    os.mkdir(f"{which}")
    for name in "text", f"is{which}":
        with open(f"{which}/{name}", "wb") as file:
            file.write(text)


def appends(file):
    os.ftruncate(file, 1)
    return os.write(file, b"x") and os.fstat(file).st_size - 1


# For each kind of file: how to open one of the two, and how to tell which one is open.
KINDS = 3 * [(lambda which: os.open(f"../{which}/text", os.O_RDONLY), lambda file: texts.index(os.read(file, 1 << 16)))] + [
    (lambda which: os.open(f"../{which}", os.O_RDONLY), lambda folder: os.access("is1", os.F_OK, dir_fd=folder)),
    (lambda which: os.open("../log", os.O_WRONLY | os.O_CREAT | os.O_APPEND * which), appends),
    (lambda which: os.open(["/dev/null", "/dev/zero"][which], os.O_RDONLY), lambda file: len(os.read(file, 1))),
    (lambda which: os.dup(pipes[which][0]), lambda pipe: os.path.sameopenfile(pipe, pipes[1][0])),
]
os.chdir("0")
numbers = [make(0) for make, _ in KINDS]
open("../ready", "w").close()
while not os.path.exists("../stop"):
    place, mapped, *chosen = wanted = [random.randrange(2) for _ in range(len(KINDS) + 2)]
    os.chdir(f"{top}/{place}")
    with open(f"../{mapped}/text", "rb") as file, mmap.mmap(file.fileno(), 5, mmap.MAP_PRIVATE, mmap.PROT_READ) as memory:
        for (make, _), number, which in zip(KINDS, numbers, chosen):
            os.dup2(new := make(which), number)
            os.close(new)
        sum(range(20000))
        found = [os.path.exists("is1"), memory[:4] == b"long"] + [tell(number) for (_, tell), number in zip(KINDS, numbers)]
    assert found == wanted, (found, wanted)
print("right")
