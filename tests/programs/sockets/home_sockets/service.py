import select, shutil, subprocess
def facts():
    with socket.socket(fileno=os.dup(1)) as one:
        return one.type, one.family, one.getsockname(), one.getpeername(), os.fstat(1)[:3], os.isatty(1), select.select([0], [1], [])
wanted = facts(); wait("0")
assert facts() == wanted, (facts(), wanted)
print(os.read(0, 6).decode() + "away")
subprocess.run(["node", "-p", "'child'"] if shutil.which("node") else ["echo", "child"], check=True)
wait("1")
with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
    client.send(b"own"); print(server.accept()[0].recv(9).decode(), facts() == wanted)
wait("peeks"); stream = socket.socket(fileno=0); print(stream.recv(6, socket.MSG_PEEK | socket.MSG_WAITALL).decode()); wait("home")
stream.shutdown(socket.SHUT_WR); assert sys.stdin.read() == "second "
try: os.write(1, b"late")
except BrokenPipeError: wait("end")
