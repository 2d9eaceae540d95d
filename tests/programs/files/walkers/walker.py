# Keeps directories open, and asks all around them with every call that takes a directory descriptor. What it sees it says
# once: however often it looks, and wherever it is, it says the same. Says in the folder of the first argument that it is ready,
# and ends when there is a file `stop` there and it has said everything.
import ctypes, errno, os, stat, sys, time

libc = ctypes.CDLL(None, use_errno=True)
GETDENTS64, O_PATH = 217, 0o10000000
said = set()


def say(*words):
    line = " ".join(str(word) for word in words)
    if line not in said:
        said.add(line)
        print(line, flush=True)


def tried(call):
    try:
        return call()
    except OSError as error:
        return errno.errorcode[error.errno]


# The file system's number is another matter, and inode numbers carry it in their upper bits.
def described(name, fd, follow=True):
    found = os.stat(name, dir_fd=fd, follow_symlinks=follow)
    size = found.st_size if stat.S_ISREG(found.st_mode) else 0
    return found.st_ino & (1 << 48) - 1, oct(found.st_mode), found.st_nlink, found.st_uid, size


def listed(name, fd):
    directory = os.open(name, os.O_RDONLY | os.O_DIRECTORY, dir_fd=fd)
    try:
        return sorted(os.listdir(directory))
    finally:
        os.close(directory)


def look(name, fd):
    say(name, "is", tried(lambda: described(".", fd)), tried(lambda: sorted(os.listdir(fd))))
    for path in ["..", "../..", "../../..", "../b", "../b/c/../../a", "link", "missing", "../missing/.."]:
        say(name, path, tried(lambda: described(path, fd)), tried(lambda: listed(path, fd)))
    say(name, "the link itself", tried(lambda: described("link", fd, False)))
    say(name, "leads to", tried(lambda: os.readlink("link", dir_fd=fd)))
    say(name, "same", described("../a", fd)[0] == described(".", fd)[0])


def change(name, fd):
    say(name, "mkdir", tried(lambda: os.mkdir("../new", 0o750, dir_fd=fd)), described("../new", fd)[1:])
    say(name, "create", tried(lambda: os.close(os.open("../new/x", os.O_CREAT | os.O_EXCL | os.O_WRONLY, dir_fd=fd))))
    say(name, "link", tried(lambda: os.link("../new/x", "y", src_dir_fd=fd, dst_dir_fd=fd)))
    say(name, "symlink", tried(lambda: os.symlink("../new", "../s", dir_fd=fd)))
    say(name, "chmod", tried(lambda: os.chmod("y", 0o600, dir_fd=fd)), described("../new/x", fd)[1:])
    say(name, "utime", tried(lambda: os.utime("y", (5, 7), dir_fd=fd)), os.stat("../new/x", dir_fd=fd).st_mtime)
    say(name, "access", os.access("../new/x", os.R_OK | os.X_OK, dir_fd=fd), os.access("../new", os.X_OK, dir_fd=fd))
    say(name, "rename", tried(lambda: os.rename("y", "../b/z", src_dir_fd=fd, dst_dir_fd=fd)))
    say(name, "rmdir", tried(lambda: os.rmdir("../new", dir_fd=fd)))
    for path in ["../b/z", "../new/x", "../s"]:
        say(name, "unlink", path, tried(lambda: os.unlink(path, dir_fd=fd)))
    say(name, "rmdir", tried(lambda: os.rmdir("../new", dir_fd=fd)))


# Reads a directory a few entries at a time, by the kernel's own call: one that is there all the time comes just once.
class Reader:
    def __init__(self, path):
        self.fd, self.buffer, self.found = os.open(path, os.O_RDONLY), ctypes.create_string_buffer(400), []

    def read(self):
        got = libc.syscall(GETDENTS64, self.fd, self.buffer, len(self.buffer))
        if got < 0:
            raise OSError(ctypes.get_errno(), "getdents64")
        at = 0
        while at < got:
            length = int.from_bytes(self.buffer.raw[at + 16 : at + 18], "little")
            name = self.buffer.raw[at + 19 : at + length].split(b"\0")[0]
            self.found += [name] if name.startswith(b"stays") else []
            at += length
        return got > 0


for path in ["t/a/in", "t/b/c", "t/many", "t/new\nline\udcff (deleted)/a", "t/new\nline\udcff (deleted)/b"]:
    os.makedirs(path, exist_ok=True)
for number in range(600):
    open("t/many/stays%d" % number, "w").close()
open("t/b/file", "w").write("text")
opened = {}
for path in ["t/a", "t/new\nline\udcff (deleted)/a"]:
    if not os.path.lexists(path + "/link"):
        os.symlink("../b", path + "/link")
    opened[repr(path)] = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    opened[repr(path) + " inherited"] = os.dup(opened[repr(path)])
    opened[repr(path) + " as a place"] = os.open(path, O_PATH | os.O_DIRECTORY)
places = {name: os.open(name, O_PATH | os.O_NOFOLLOW) for name in ["t/b/file", "t/a/link"]}
os.makedirs("gone/in it", exist_ok=True)
removed = os.open("gone/in it", os.O_RDONLY)
os.rmdir("gone/in it")
reader, changes = Reader("t/many"), 0
open(sys.argv[1] + "/ready", "w").close()
while not os.path.exists(sys.argv[1] + "/stop") or not any(" of them " in line for line in said):
    for name, fd in opened.items():
        look(name, fd)
        change(name, fd)
        os.fchdir(fd)
        say(name, "cwd", os.getcwdb(), os.readlink(b"/proc/self/cwd"), described("..", None), os.path.exists("../b"))
        os.chdir("../..")
        while not os.path.exists("t"):
            os.chdir("..")
    for name, fd in places.items():
        say(name, oct(os.fstat(fd).st_mode), os.fstat(fd).st_size, tried(lambda: os.readlink("", dir_fd=fd)))
    say("removed", os.fstat(removed).st_nlink, tried(lambda: os.listdir(removed)), tried(lambda: described("..", removed)))
    say("removed", tried(lambda: os.mkdir("x", dir_fd=removed)), tried(lambda: listed("..", removed)))
    # Others come and go meanwhile.
    changes += 1
    open("t/many/comes%d" % changes, "w").close()
    if changes > 3:
        os.unlink("t/many/comes%d" % (changes - 3))
    if not reader.read():
        say("read", len(reader.found), "of them", len(set(reader.found)))
        os.close(reader.fd)
        reader = Reader("t/many")
    time.sleep(0.01)
