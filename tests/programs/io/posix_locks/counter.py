import fcntl
if len(sys.argv) == 1: wait("0")
wait("start")
for turn in range(300):
    file = os.open("counter", os.O_RDWR | os.O_CREAT)
    os.pread(file, 9, 0)
    time.sleep(0.001)
    fcntl.flock(file, fcntl.LOCK_EX)
    os.pwrite(file, b"%9d" % (int(os.pread(file, 9, 0) or 0) + 1), 0)
    os.close(file)
