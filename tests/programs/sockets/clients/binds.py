def bound(kind, port=0): one = socket.socket(type=kind); one.bind(("", port)); return one
def use(one):
    kind, port = one.type, one.getsockname()[1]
    one.connect(client.ECHO); one.send(b"7")
    print(one.recv(9) == b"7", one.getsockname()[1] == port, one.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR), end=" ")
    try: bound(kind, port)
    except OSError as error: print(error.errno)
    one.close()
kinds = socket.SOCK_STREAM, socket.SOCK_DGRAM
brought = [bound(kinds[0])]; wait("0")
for one in brought + [bound(kind) for kind in kinds] + [bound(kinds[1], 7200)]: use(one)
for _ in range(300):
    with bound(kinds[1], 7200) as one: one.connect(client.ECHO); one.send(b"7"); one.recv(9)
wait("end")
