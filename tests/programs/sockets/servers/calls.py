"""Makes rare calls on listeners and connections, at home and then away. Both must give the same. `callers.py` calls it."""
import ctypes
import errno
import os
import resource
import select
import signal
import socket
import struct
from collections.abc import Callable, Iterator

from common import NAME, wait

libc = ctypes.CDLL(None, use_errno=True)


def error_of(call: Callable[[], object]) -> object:
    try:
        return call()
    except OSError as error:
        return errno.errorcode[error.errno or 0]


def have_called(listener: socket.socket, how: str = "plain") -> None:
    """Has a client of another process connect."""
    with socket.create_connection((NAME, 7301)) as orders:
        orders.sendall(f"{how} {listener.getsockname()[1]}".encode())
        assert orders.recv(1) == b"."
    select.select([listener], [], [])


def accepts() -> Iterator[object]:
    with socket.create_server(("", 0)) as listener:
        signal.signal(signal.SIGALRM, lambda *_: None)
        signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
        yield libc.accept(listener.fileno(), None, None), ctypes.get_errno()
        signal.setitimer(signal.ITIMER_REAL, 0)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("2q", 0, 50_000))
        yield error_of(listener.accept), libc.accept4(listener.fileno(), None, None, 1), ctypes.get_errno()
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 77)
        have_called(listener)
        limits, free = resource.getrlimit(resource.RLIMIT_NOFILE), os.dup(0)
        os.close(free)
        resource.setrlimit(resource.RLIMIT_NOFILE, (free, limits[1]))
        yield error_of(listener.accept)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        with socket.socket(fileno=libc.accept4(listener.fileno(), None, None, socket.SOCK_NONBLOCK)) as one:
            yield one.fileno() == free, os.get_blocking(free), one.get_inheritable(), os.fstat(free).st_uid
            yield one.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE), one.getsockname()[0], one.getpeername()[0]
        listener.shutdown(socket.SHUT_RD)
        yield error_of(listener.accept)


def edges() -> Iterator[object]:
    """A listener waits for data, shares its port, and tells of each client once."""
    with socket.create_server(("", 0), reuse_port=True) as listener, select.epoll() as events:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 30)
        listener.setblocking(False)
        events.register(listener, select.EPOLLIN | select.EPOLLET)
        for _ in range(3):
            have_called(listener)
            with listener.accept()[0] as one:
                yield one.recv(9), error_of(listener.accept), events.poll(0.05)


def urgent() -> Iterator[object]:
    with socket.create_server(("", 0)) as listener:
        have_called(listener, "urgent")
        with listener.accept()[0] as one:
            one.sendall(b"ab")
            one.send(b"!", socket.MSG_OOB)
            one.sendall(b"cd")
            one.shutdown(socket.SHUT_WR)
            yield one.recv(99, socket.MSG_WAITALL)


def ports() -> Iterator[object]:
    """The job serves the port that it calls on another address, and calls itself at the address of its machine."""
    with socket.create_connection((NAME, 7301)) as first, socket.socket() as listener:
        listener.bind(("127.0.0.1", 7301))
        listener.listen()
        with socket.create_connection((NAME, 7301)) as second:
            yield first.getpeername(), second.getpeername(), select.select([listener], [], [], 0)[0]
    with socket.create_server((NAME, 0)) as listener, socket.create_connection(listener.getsockname()) as own:
        accepted, peer = listener.accept()
        yield peer == own.getsockname(), peer[0]
        accepted.close()
    with socket.socket() as one:
        yield error_of(lambda: one.bind(("192.0.2.1", 0))), error_of(lambda: one.connect((NAME, 7302)))
        one.connect((NAME, 7301))
        yield one.getpeername()


def datagrams() -> Iterator[object]:
    """A server answers from the address at which it was called."""
    with socket.socket(type=socket.SOCK_DGRAM) as one, socket.create_connection((NAME, 7301)) as orders:
        one.setsockopt(socket.IPPROTO_IP, 8, 1)
        one.bind(("", 0))
        orders.sendall(b"datagram %d" % one.getsockname()[1])
        data, control, _, sender = one.recvmsg(99, 99)
        yield data, socket.inet_ntoa(control[0][2][8:]), sender[0], one.sendmsg([b"answer"], control, 0, sender)
        yield orders.recv(99)
    yield socket.getaddrinfo("node3", 80), socket.getaddrinfo("node3", None)


def everything() -> list[object]:
    return [seen for kind in (accepts, edges, urgent, ports, datagrams) for seen in kind()]


wanted = everything()
wait(0)
got = everything()
wait("end")
print([pair for pair in zip(wanted, got, strict=True) if pair[0] != pair[1]])
