import os
os.mkdir("/srv/files"); os.chdir("/srv/files")
open("file", "w").write("x" * 1000)
os.makedirs("folder/inner"); os.symlink("file", "link"); os.mkfifo("fifo")
file, folder, (pipe, _) = os.open("file", os.O_RDONLY), os.open("folder", os.O_RDONLY), os.pipe()
looks = {
    "a path": lambda: os.stat("file"), "a link": lambda: os.lstat("link"), "what a link leads to": lambda: os.stat("link"),
    "a descriptor": lambda: os.fstat(file), "a folder": lambda: os.stat("folder"), "in a folder": lambda: os.stat("inner", dir_fd=folder),
    "through /proc": lambda: os.stat("/proc/self/fd/%d" % file), "through /dev": lambda: os.stat("/dev/fd/%d" % file),
    "a FIFO": lambda: os.stat("fifo"), "a pipe": lambda: os.fstat(pipe), "standard input": lambda: os.fstat(0),
    "the working directory": lambda: os.stat("."), "the root": lambda: os.stat("/"), "itself": lambda: os.stat("/proc/self/exe"),
    "another file system": lambda: os.stat("/dev/shm"),
}
fields = ["st_" + name for name in "dev ino mode nlink uid gid size mtime_ns ctime_ns blksize blocks rdev".split()]
def look():
    seen = {(name, field): getattr(one, field) for name, one in ((name, look()) for name, look in looks.items()) for field in fields}
    for entry in os.scandir("."):
        if entry.name in ("file", "folder", "link", "fifo"):
            seen[entry.name, "entry"] = entry.inode(), entry.is_file(), entry.is_dir(), entry.is_symlink()
    return seen
first = look()
while not os.path.exists("/srv/end"):
    for what, value in look().items():
        if value != first[what]:
            print(what, first[what], value, flush=True)
            first[what] = value
    open("/srv/rounds", "w").close()
