os.mkfifo("fifo"); fifo = os.open("fifo", os.O_RDWR); os.write(fifo, b"input")
def tried(call, *args):
    try: return call(*args)
    except OSError as error: return error.strerror
def results():
    file, copy = os.open("job.py", os.O_RDONLY), os.open("copy", os.O_WRONLY | os.O_CREAT)
    tried(os.posix_fadvise, os.open("fifo", os.O_RDONLY), 0, 9999, os.POSIX_FADV_WILLNEED); os.fstat(fifo)
    with open("/proc/mounts") as mounts: yield tried(os.copy_file_range, mounts.fileno(), copy, 9)
    for source, target in (fifo, copy), (fifo, os.pipe()[1]), (file, fifo), (file, copy):
        yield tried(os.copy_file_range, source, target, 9), [tried(os.sendfile, target, source, at, 9) for at in (None, 0)]
wanted = list(results()); wait("0"); got = list(results()); wait("1")
assert got == wanted and os.read(fifo, 5) == b"input", (got, wanted)
assert tried(os.sendfile, fifo, os.open("/proc/mounts", os.O_RDONLY), None, 9) != 0
