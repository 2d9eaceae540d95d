import fcntl
def locked(name): fd = os.open(str(name), os.O_RDWR | os.O_CREAT); fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB); return fd
told, asked = os.pipe(), os.pipe()
if os.fork() == 0:
    fds = [locked(name) for name in range(40)]
    with open("pid", "w") as file: file.write(str(os.getpid()))
    wait("apart")
    for fd in fds: os.close(fd); os.write(told[1], b"x"); os.read(asked[0], 1)
    os._exit(0)
refused = 0
for name in range(40):
    os.read(told[0], 1)
    try: locked(name)
    except BlockingIOError: refused += 1
    os.write(asked[1], b"x")
print(refused, os.wait()[1])
