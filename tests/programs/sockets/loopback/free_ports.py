brought, kept = (socket.create_server(("127.0.0.1", port)) for port in (7001, 7002))
wait("0")
brought.close()
socket.create_server(("", 7001)).close()
for _ in range(20):
    with socket.socket() as probe: probe.bind(("127.0.0.1", 0)); port = probe.getsockname()[1]
    with socket.create_server(("", port)): socket.create_connection(("127.0.0.1", port)).close()
with socket.socket(socket.AF_UNIX) as lock: lock.bind("\0only-one")
socket.create_server(("127.0.0.1", 7003)).close()
wait("closed")
socket.create_connection(kept.getsockname())
