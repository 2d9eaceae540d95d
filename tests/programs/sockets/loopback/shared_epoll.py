import select
poll, both = select.epoll(), os.eventfd(1)
poll.register(both, select.EPOLLIN)
orders, answers = socket.socketpair()
if not os.fork():
    orders.close()
    poll.register(os.dup2(os.eventfd(1), 50), select.EPOLLIN)
    while answers.recv(1): answers.send(bytes(sorted(fd for fd, _ in poll.poll(0))))
    os._exit(0)
def seen_by_child(): orders.send(b"?"); return list(orders.recv(9))
seen_by_child()
for step in range(4):
    poll.register(os.dup2(os.eventfd(1), 60), select.EPOLLIN)
    wait(str(step))
    assert seen_by_child() == [both, 50, 60]
    poll.unregister(60)
    assert seen_by_child() == [both, 50]
