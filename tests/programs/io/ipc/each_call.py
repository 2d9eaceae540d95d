def results():
    set, queue, values = libc.semget(0, 3, 0o600), libc.msgget(0, 0o600), ctypes.create_string_buffer(b"-" * 200)
    yield libc.semctl(set, 0, 17, struct.pack("3h", 1, 5, 6)), change(set, -1), change(set, -1, NOWAIT), change(set, 0)
    yield libc.semctl(set, 0, 13, values), values.raw, libc.semctl(set, 0, 11) == os.getpid(), done(libc.semop(set, 8, 1))
    yield libc.semctl(set, 0, 16, 1), os.waitpid(child(lambda: change(set, -1, UNDO) == 0), 0)[1], change(set, -1)
    yield send(queue, 2, b"second"), send(queue, 1, bytes(8000)), send(queue, 0, b""), done(libc.msgget(12345, 0))
    yield libc.msgctl(queue, 2, values), struct.unpack_from("2I", values, 4), struct.unpack_from("2Q", values, 72), values[120:]
    yield receive(queue, 2, 3), receive(queue, -2), receive(queue, 0, 3, 0o10000), receive(queue, 0, 9, NOWAIT)
    waiter = child(lambda: send(queue, 1, b"") == 0 and receive(queue, 2) in ("EIDRM", "EINVAL"))
    yield receive(queue, 1), libc.msgctl(queue, 0, 0), os.waitpid(waiter, 0)[1], libc.semctl(set, 0, 0), change(set, 1)
wanted = list(results())
wait("0")
for got, right in zip(results(), wanted): assert got == right, (got, right)
wait("1")
