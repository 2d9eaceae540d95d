import ctypes, select
libc = ctypes.CDLL(None)
def nameless():
    fd = os.open(".", os.O_TMPFILE | os.O_WRONLY); os.write(fd, b"whole")
    return fd
def name(fd, to):
    os.link(f"/proc/self/fd/{fd}", to, src_dir_fd=0, follow_symlinks=True)
    assert open(to).read() == "whole"
early, log = nameless(), os.open("log", os.O_WRONLY | os.O_CREAT)
wait("0")
watcher = libc.inotify_init()
assert libc.inotify_add_watch(watcher, b"/dev/fd/%d" % log, 2) == libc.inotify_add_watch(watcher, b"log", 2) == 1
os.write(log, b"x"); assert select.select([watcher], [], [], 60)[0]
name(nameless(), "late")
wait("stayed")
name(early, "early")
