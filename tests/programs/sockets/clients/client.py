"""Talks to the servers of servers.py in all usual ways, and prints what it sees. Its argument is their address."""
import ctypes, errno, fcntl, hashlib, os, select, signal, socket, stat, struct, sys, threading, time
from socket import AF_INET, IPPROTO_TCP, SOCK_DGRAM, SOL_SOCKET

HOST = sys.argv[1]
ECHO, SILENT, CLOSED, RUDE, TELLS, COUNTS = ((HOST, port) for port in range(7001, 7007))
libc = ctypes.CDLL(None, use_errno=True)


def error_of(call, *arguments):
    try:
        return call(*arguments)
    except OSError as error:
        return errno.errorcode.get(error.errno, type(error).__name__)


def c_error(result):
    return errno.errorcode[ctypes.get_errno()] if result < 0 else result


def connecting():
    with socket.create_connection(ECHO) as one:
        yield one.getpeername() == ECHO, one.getsockname()[0], stat.S_ISSOCK(os.fstat(one.fileno()).st_mode)
        yield fcntl.fcntl(one, fcntl.F_GETFD), os.get_blocking(one.fileno()), error_of(one.connect, ECHO)
    with socket.socket() as one:
        yield error_of(one.connect, CLOSED), error_of(one.recv, 1), error_of(one.getpeername)
    for to in ECHO, CLOSED:
        with socket.socket() as one, select.epoll() as events:
            one.setblocking(False); one.set_inheritable(True)
            yield errno.errorcode[one.connect_ex(to)], fcntl.fcntl(one, fcntl.F_GETFD), os.get_blocking(one.fileno())
            events.register(one, select.EPOLLOUT | select.EPOLLET)
            yield events.poll()[0][1], [one.getsockopt(SOL_SOCKET, socket.SO_ERROR) for _ in "12"]
    with socket.create_connection(TELLS) as one:
        yield one.recv(99).decode() == str(one.getsockname())


def options():
    wanted = [(IPPROTO_TCP, socket.TCP_NODELAY, 1), (SOL_SOCKET, socket.SO_KEEPALIVE, 1), (IPPROTO_TCP, socket.TCP_KEEPIDLE, 77),
              (SOL_SOCKET, socket.SO_RCVBUF, 30000), (socket.IPPROTO_IP, socket.IP_TOS, 0x10)]
    for is_early in True, False:
        with socket.socket() as one:
            is_early or one.connect(ECHO)
            for option in wanted: one.setsockopt(*option)
            is_early and one.connect(ECHO)
            yield [one.getsockopt(level, name) for level, name, _ in wanted], one.getsockopt(SOL_SOCKET, socket.SO_PRIORITY)
            yield one.getsockopt(IPPROTO_TCP, socket.TCP_INFO, 200)[0], error_of(one.setsockopt, IPPROTO_TCP, socket.TCP_KEEPIDLE, -1)


def streams():
    data = hashlib.shake_128().digest(3 << 20)
    with socket.create_connection(ECHO) as one:
        writer = threading.Thread(target=one.send, args=[data]); writer.start()
        yield one.recv(len(data), socket.MSG_WAITALL) == data
        writer.join(); os.write(one.fileno(), b"abcdef"); select.select([one], [], [])
        yield fcntl.ioctl(one, 0x541B, bytes(4)), one.recv(2, socket.MSG_PEEK), one.recvfrom(2), one.recvmsg(2), os.read(one.fileno(), 9)
        yield error_of(one.recv, 1, socket.MSG_DONTWAIT)
        one.sendmsg([b"la", b"st"]); one.shutdown(socket.SHUT_WR)
        yield one.recv(99, socket.MSG_WAITALL), one.recv(1)
    with socket.create_connection(RUDE) as one:
        one.send(b".")
        yield error_of(one.recv, 1), one.recv(1)


def waits():
    room = ctypes.create_string_buffer(1)
    signal.signal(signal.SIGALRM, lambda *_: None)
    with socket.create_connection(SILENT) as one:
        signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
        yield c_error(libc.recv(one.fileno(), room, 1, 0)), c_error(libc.read(one.fileno(), room, 1))
        signal.setitimer(signal.ITIMER_REAL, 0)
        for name in socket.SO_RCVTIMEO, socket.SO_SNDTIMEO: one.setsockopt(SOL_SOCKET, name, struct.pack("2q", 0, 100000))
        for call in one.recv, lambda most: os.read(one.fileno(), most):
            begun = time.monotonic()
            yield error_of(call, 1), time.monotonic() - begun > 0.09
        for call in one.send, lambda data: os.write(one.fileno(), data):
            while isinstance(sent := error_of(call, bytes(1 << 20)), int): pass
            yield sent


def datagrams():
    with socket.socket(AF_INET, SOCK_DGRAM) as one:
        yield one.sendto(b"first", ECHO), one.recvfrom(99) == (b"first", ECHO)
        one.sendmsg([b"too ", b"long"], [], 0, ECHO); one.sendto(b"", ECHO)
        yield one.recv(1, socket.MSG_PEEK), one.recvmsg(3)[:3], one.recv(9), error_of(one.recv, 1, socket.MSG_DONTWAIT)
        yield error_of(one.send, b"."), error_of(one.sendto, bytes(65520), ECHO)
    with socket.socket(AF_INET, SOCK_DGRAM) as one:
        one.connect(ECHO); one.send(b"one"); os.write(one.fileno(), b"two")
        yield os.read(one.fileno(), 9), one.recv(9), one.getsockname()[0]
        one.connect(CLOSED); one.send(b".")
        yield error_of(one.recv, 1)


def children():
    with socket.create_connection(ECHO) as one:
        if os.fork() == 0:
            os.dup2(one.fileno(), 1); os.execvp("echo", ["echo", "child"])
        yield os.wait()[1], one.recv(99)


def everything():
    return [(kind.__name__, seen) for kind in (connecting, options, streams, waits, datagrams, children) for seen in kind()]
