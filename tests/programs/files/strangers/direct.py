import fcntl, mmap
wait("1")
fd, block = os.open("file", os.O_RDWR | os.O_CREAT | os.O_DIRECT), mmap.mmap(-1, 4096)
for step in "234":
    wait(step)
    block[:] = step.encode() * 4096; assert os.pwrite(fd, block, 0) == 4096
    at_home("printf x 1<>file")
    assert os.preadv(fd, [block], 0) == 4096 and block[:2] == b"x" + step.encode()
    assert fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT
