import fcntl
data = os.urandom(1 << 16)
with open("data", "wb") as file: file.write(data)
file = os.open("data", os.O_RDONLY)
for worker in range(3):
    if not os.fork():
        with open(f"pid{worker}", "w") as told: told.write(str(os.getpid()))
        wait(f"apart{worker}")
        for at in range(0, 1 << 16, 512):
            assert os.pread(file, 512, at) == data[at:at + 512]
            with open("data") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                os.lseek(file, at, os.SEEK_SET)
                assert os.read(file, 512) == data[at:at + 512]
        os._exit(0)
for _ in range(3): assert os.wait()[1] == 0
