import select
os.mkfifo("fifo")
shared, fifo = select.epoll(), os.open("fifo", os.O_RDWR)
(a, to_a), (b, to_b), (c, to_c) = ([end.detach() for end in socket.socketpair()] for _ in range(3))
shared.register(a, select.EPOLLIN); shared.register(c, select.EPOLLIN)
other_a, other_fifo = os.dup(a), os.dup(fifo); os.close(a)
if os.fork() == 0:
    os.close(to_b)
    while os.read(b, 1): os.read(c, 1); os.write(b, b"x")
    os._exit(0)
own = select.epoll()
for fd in c, fifo: own.register(fd, select.EPOLLIN); os.close(fd)
def ready(epoll, wanted):
    end = time.monotonic() + 20
    while (found := sorted(fd for fd, _ in epoll.poll(0))) != sorted(wanted): assert time.monotonic() < end, (found, wanted)
for step in range(4):
    wait(str(step))
    ready(shared, []); ready(own, [])
    for fd in to_a, to_c, other_fifo: os.write(fd, b"x")
    ready(shared, [a, c]); ready(own, [c, fifo])
    os.write(to_b, b"x")
    for fd in to_b, other_a, other_fifo: os.read(fd, 1)
os.close(to_b); os.wait()
