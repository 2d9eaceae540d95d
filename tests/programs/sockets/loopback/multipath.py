wait("0")
server = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_MPTCP)
server.bind(("127.0.0.1", 0)); server.listen()
pairs = []
for step in "123":
    pairs.append((socket.create_connection(server.getsockname()), server.accept()[0]))
    for client, _ in pairs: client.send(step.encode())
    wait(step)
print(*(end.recv(9).decode() for _, end in pairs))
