import fcntl
wait("0")
files = [os.open(f"file{n}", os.O_CREAT | os.O_WRONLY) for n in range(150)]
gate = os.pipe()
for _ in range(8):
    if os.fork() == 0: os.read(gate[0], 1); [os.write(fd, b"x") for fd in files]; os._exit(0)
pipes = [os.pipe() for _ in range(18)]
for _, end in pipes: os.write(end, bytes(fcntl.fcntl(end, fcntl.F_SETPIPE_SZ, 1 << 20)))
wait("1"); wait("2")
for _ in range(8): os.write(gate[1], b"x"); os.wait()
print({os.fstat(fd).st_size for fd in files}, {len(os.read(end, 2 << 20)) >> 20 for end, _ in pipes})
