import errno, fcntl
os.mkfifo("fifo"); os.mkfifo("kept"); kept = []
for step in "012":
    kept.append(os.open("kept", os.O_RDWR | os.O_APPEND)); os.write(kept[-1], b"."); wait(step)
    assert all(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND for fd in kept), step
    for turn in range(500):
        os.close(os.open("fifo", os.O_RDONLY | os.O_NONBLOCK))
        try: os.open("fifo", os.O_WRONLY | os.O_NONBLOCK); sys.exit(f"a reader in turn {turn}")
        except OSError as error: assert error.errno == errno.ENXIO
