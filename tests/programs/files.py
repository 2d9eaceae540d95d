# Changes files in every way at random, and compares them with what they have to be after each step.
import hashlib, os, random, shutil, stat, sys

ROOT, STEPS = sys.argv[1], int(sys.argv[2])
shutil.rmtree(ROOT, ignore_errors=True)
os.mkdir(ROOT)
dice = random.Random(5)
folders = [ROOT] + [f"{ROOT}/{n}" for n in range(4)]
for folder in folders[1:]:
    os.mkdir(folder)
files = {}  # path: a list with the contents, which names of the same file share
history = []
open_files = []  # (file, the list)


def path():
    return f"{dice.choice(folders)}/f{dice.randrange(12)}"


def some():
    return dice.choice(sorted(files)) if files else None


def check(name):
    try:
        with open(name, "rb") as file:
            found = file.read()
            size = os.fstat(file.fileno()).st_size
    except FileNotFoundError:
        found = None
    wanted = files[name][0] if name in files else None
    assert found == wanted, (step, name, found and found[:40], wanted and wanted[:40])
    if wanted is not None:
        seen = os.stat(name)
        names = sum(other is files[name] for other in files.values())
        assert (seen.st_size, size, seen.st_nlink) == (len(wanted), len(wanted), names), (step, name, seen, size, len(wanted), names, history[-12:])


for step in range(STEPS):
    what, name, old = dice.randrange(11), path(), some()
    history.append((step, what, name[-4:], old and old[-4:]))
    data = dice.randbytes(dice.choice([1, 7, 100, 5000, 70000]))
    if what == 0 or old is None:
        with open(name, "wb") as file:
            file.write(data)
        files.setdefault(name, [b""])[0] = data
    elif what == 1:
        with open(old, "ab") as file:
            file.write(data[:50])
            file.flush()
            file.write(data[:9])
        files[old][0] += data[:50] + data[:9]
    elif what == 2:
        with open(name + ".new", "wb") as file:
            file.write(data)
        os.rename(name + ".new", name)
        files[name] = [data]
    elif what == 3:
        os.rename(old, name)
        if files.get(name) is not files[old]:
            files[name] = files.pop(old)
    elif what == 4:
        os.unlink(old)
        del files[old]
    elif what == 5 and name not in files:
        os.link(old, name)
        files[name] = files[old]
    elif what == 6:
        with open(old, "r+b") as file:
            file.seek(len(files[old][0]) // 2)
            file.write(b"middle")
        half = len(files[old][0]) // 2
        files[old][0] = files[old][0][:half] + b"middle" + files[old][0][half + 6 :]
    elif what == 7:
        os.truncate(old, len(files[old][0]) // 3)
        files[old][0] = files[old][0][: len(files[old][0]) // 3]
    elif what == 8:
        mode = dice.choice([0o600, 0o644, 0o755])
        os.chmod(old, mode)
        assert stat.S_IMODE(os.stat(old).st_mode) == mode, (step, old)
    elif what == 9:
        open_files.append((open(old, "rb"), files[old]))
        if len(open_files) > 5:
            file, wanted = open_files.pop(0)
            start, found = file.tell(), file.read()
            assert found == wanted[0], (step, file.name, start, len(found), len(wanted[0]), found[:20], wanted[0][:20], os.fstat(file.fileno()))
            file.close()
    folder = dice.choice(folders)
    wanted = {name.rsplit("/", 1)[1] for name in files if name.rsplit("/", 1)[0] == folder}
    found = {name for name in os.listdir(folder) if name.startswith("f")}
    assert found == wanted, (step, folder, found ^ wanted)
    check(name)
    check(some() or name)

print(hashlib.sha256(b"".join(name.encode() + files[name][0] for name in sorted(files))).hexdigest())
