import os, resource
resource.setrlimit(resource.RLIMIT_NOFILE, (1500, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
os.mkdir("/srv/many")
files = {}
for number in range(2000):
    try: fd = os.open("/srv/many/%d" % number, os.O_RDWR | os.O_CREAT)
    except OSError: break
    os.write(fd, b"%d" % number); files[fd] = number
inherited = set(list(files)[::7])
for fd in inherited: os.set_inheritable(fd, True)
print("ready", flush=True)
while os.read(0, 1):
    for fd, number in files.items():
        there = os.pread(fd, 9, 0) == b"%d" % number and os.lseek(fd, 0, 1) == len(str(number))
        if not there or os.get_inheritable(fd) != (fd in inherited): print("wrong:", fd, number, flush=True)
    print("looked", flush=True)
print("all is there" if len(files) > 1400 else "wrong: %d files" % len(files), flush=True)
