wait("0")
set, queue = libc.semget(0, 1, 0o600), libc.msgget(0, 0o600); change(set, 1)
def answer():
    change(set, -1, UNDO)
    while text := receive(queue, 1): send(queue, 2, text)
    return True
server, count = child(answer), 0
while not os.path.exists("talks.on"):
    count += 1; send(queue, 1, b"%d" % count)
    assert (receive(queue, 2), libc.semctl(set, 0, 12)) == (b"%d" % count, 0)
    if count % 5 == 0: time.sleep(0.1)
    if count == 20: open("talks", "w").close()
send(queue, 1, b""); print(os.wait()[1], change(set, -1), receive(queue, 0, 9, NOWAIT))
libc.semctl(set, 0, 0); libc.msgctl(queue, 0, 0)
