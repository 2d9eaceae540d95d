wait("0")
waiting = made("first")
wait("rehearsed")
check(waiting)
waiting = made("second"); os.chmod("second", 0)
short, answers = listener(AF_INET, ("127.0.0.1", 0), backlog=1), []
def ask(word):
    with socket.create_connection(short.getsockname()) as one: one.send(word); answers.append(one.recv(9) == word)
askers = [threading.Thread(target=ask, args=[b"%d" % n]) for n in range(8)]
for asker in askers: asker.start()
deferring = listener(AF_INET, ("127.0.0.1", 0)); deferring.setsockopt(IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 600)
with socket.create_connection(deferring.getsockname()) as rude:
    rude.send(b"rude"); rude.setsockopt(SOL_SOCKET, socket.SO_LINGER, struct.pack("2i", 1, 0))
silent = socket.create_connection(deferring.getsockname())
wait("full")
home()
check(waiting)
for _ in askers: end = short.accept()[0]; end.send(end.recv(9))
for asker in askers: asker.join()
assert answers == [True] * 8
end = deferring.accept()[0]; assert end.getsockopt(SOL_SOCKET, socket.SO_ERROR) and end.recv(9) == b"rude"
wait("deferred")
silent.send(b"now"); assert deferring.accept()[0].recv(9) == b"now"
