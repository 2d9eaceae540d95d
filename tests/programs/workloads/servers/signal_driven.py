"""A master is told by signals of each byte from its worker, through a pair of sockets and a pipe, and of nothing else."""
import fcntl
import os
import signal
import socket
import sys

from steps import wait

SIGNALS = {signal.SIGIO, signal.SIGRTMIN}
signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
ours, theirs = socket.socketpair()
reading, writing = os.pipe()
orders, to_worker = os.pipe()
fcntl.fcntl(reading, fcntl.F_SETSIG, signal.SIGRTMIN)
for fd in ours.fileno(), reading:
    fcntl.fcntl(fd, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(fd, fcntl.F_SETFL, os.O_ASYNC)
if os.fork() == 0:
    os.close(to_worker)
    while os.read(orders, 1):
        theirs.send(b"s")
        os.write(writing, b"p")
    os._exit(0)

for step in range(int(sys.argv[1])):
    wait(step)
    assert not signal.sigpending(), (step, signal.sigpending())
    os.write(to_worker, b"x")
    assert signal.sigwaitinfo({signal.SIGIO}) and ours.recv(9) == b"s"
    assert signal.sigwaitinfo({signal.SIGRTMIN}) and os.read(reading, 9) == b"p"
    for fd in ours.fileno(), reading:
        assert fcntl.fcntl(fd, fcntl.F_GETOWN) == os.getpid() and fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ASYNC
wait("end")
