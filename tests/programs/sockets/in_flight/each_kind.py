import fcntl, mmap, tempfile
from_home = tempfile.TemporaryFile(buffering=0); from_home.write(b"old"); memory = mmap.mmap(from_home.fileno(), 3)
wait("0")
def made(fd, text): os.write(fd, text); os.lseek(fd, 2, 0); return fd
def send(through, *fds): socket.send_fds(through, [b"x"], fds); [os.close(fd) for fd in fds]
def receive(through): return socket.recv_fds(through, 1, 20)[1]
(sender, receiver), (inner_sender, inner) = socket.socketpair(), socket.socketpair(type=socket.SOCK_DGRAM)
server = socket.create_server(("127.0.0.1", 0)); address = server.getsockname()
client = socket.create_connection(address); client.send(b"request")
locked = made(os.open("locked", os.O_RDWR | os.O_CREAT), b"a file"); fcntl.flock(locked, fcntl.LOCK_EX)
(pipe, to_pipe), (answers, answer), kept = os.pipe(), os.pipe(), made(os.memfd_create("kept"), b"a memfd")
os.write(to_pipe, b"piped"); os.close(to_pipe)
send(inner_sender, os.eventfd(7), os.open("/dev/zero", 0), os.open(".", 0))
send(sender, server.accept()[0].detach(), server.detach(), inner.detach())
sender.send(b"between")
send(sender, locked, pipe, answer, os.dup(kept), made(os.memfd_create("only"), b"in flight"), os.dup(1), os.dup(from_home.fileno()))
memory[:] = b"new"
wait("sent")
os.listdir("/proc")
wait("home")
connection, server, inner = (socket.socket(fileno=fd) for fd in receive(receiver))
assert receiver.recv(7) == b"between"
(locked, pipe, answer, same, only, output, temporary), (event, zero, folder) = receive(receiver), receive(inner)
assert [os.read(fd, 9) for fd in (locked, pipe, pipe, same, kept, only, zero)] == [b"file", b"piped", b"", b"memfd", b"", b" flight", bytes(9)]
assert (os.eventfd_read(event), os.pread(temporary, 9, 0), "locked" in os.listdir(folder)) == (7, b"new", True)
connection.send(connection.recv(9).upper()); connection.close(); os.close(answer)
assert (client.recv(9), client.recv(9), os.read(answers, 1)) == (b"REQUEST", b"", b"")
second = socket.create_connection(address); server.accept()
os.close(locked); os.write(output, b"right")
wait("closed")
