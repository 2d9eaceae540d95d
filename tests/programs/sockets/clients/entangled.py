import select
def duplicated(one): return one.dup()
def watched(one): events.register(one, select.EPOLLIN); return one
events = select.epoll()
for step, entangle in enumerate([duplicated, watched]):
    wait(str(step))
    with socket.socket() as one, entangle(one) as other:
        one.connect(client.TELLS)
        print(other.recv(99).decode() == str(one.getsockname()), len(events.poll(9 * (entangle is watched))))
wait("end")
