# Programs that run others in the same process, with locks, pairs of sockets and a database.
import asyncio, fcntl, os, socket, sqlite3, sys

left, base = int(sys.argv[1]), f"chain-{sys.argv[2]}"
if os.path.exists(base):
    os.remove(base)
database = sqlite3.connect(base)
database.execute("create table t(a)")


async def talk():
    near, far = socket.socketpair()
    near.setblocking(False), far.setblocking(False)
    loop = asyncio.get_running_loop()
    for n in range(20):
        await loop.sock_sendall(near, b"%d" % n)
        assert await loop.sock_recv(far, 99) == b"%d" % n


asyncio.run(talk())
for n in range(25):
    with open(base + ".lock", "w") as file:
        (fcntl.flock if n % 2 else fcntl.lockf)(file, fcntl.LOCK_EX)
        database.execute("insert into t values (?)", (n * left,))
        database.commit()
near, far = socket.socketpair()
if os.fork() == 0:
    near.close()
    os.dup2(far.fileno(), 0), os.dup2(far.fileno(), 1)
    os.execvp("tr", ["tr", "a-z", "A-Z"])
far.close()
near.sendall(b"hello %d" % left)
near.shutdown(socket.SHUT_WR)
said = b""
while part := near.recv(100):
    said += part
os.wait()
print(said, database.execute("select sum(a), count(*) from t").fetchall(), flush=True)
database.close()
if left:
    os.execvp("sh", ["sh", "-c", f'exec python3 "$0" {left - 1} {sys.argv[2]}', sys.argv[0]])
