import select
epoll, ONCE = select.epoll(), select.EPOLLIN | select.EPOLLONESHOT
for step in range(3):
    (early, to_early), (late, to_late), (untold, to_untold) = (socket.socketpair() for _ in range(3))
    for one in early, late, untold: epoll.register(one, ONCE)
    to_early.close(); to_late.send(b"x")
    assert len(epoll.poll(0)) == 2
    late.recv(1); to_untold.send(b"x")
    wait(str(step))
    to_late.close()
    assert (found := epoll.poll(0.1)) == [(untold.fileno(), select.EPOLLIN)], found
    epoll.modify(late, ONCE)
    assert epoll.poll(20) == [(late.fileno(), select.EPOLLIN | select.EPOLLHUP)]
    for one in early, late, untold: epoll.unregister(one)
