import hashlib, itertools, random, select, threading
data, made = hashlib.shake_128().digest(2 << 20), 0
def exchange(one, count):
    message, got = data[count % 999:][:[1, 9000, 70000, 700000][count % 4]], b""
    writer = threading.Thread(target=one.sendall if count % 3 else lambda it: os.write(one.fileno(), it), args=[message])
    writer.start()
    ways = [one.recv, lambda most: os.read(one.fileno(), most), lambda most: one.recv(most, socket.MSG_WAITALL)]
    while len(got) < len(message):
        most = min(len(message) - len(got), random.choice([5, 333, 4000, 16401] * 3 + [1 << 20]))
        if count % 5 == 0: select.select([one], [], [])
        if count % 7 == 0: assert message[len(got):].startswith(one.recv(9, socket.MSG_PEEK))
        got += random.choice(ways)(most) or sys.exit("the connection has ended")
    writer.join(); assert got == message, count
def holds(count, one=socket.create_connection(client.ECHO)): exchange(one, count)
def connects(count):
    global made
    with socket.create_connection(client.COUNTS) as one: made += 1; assert int(one.recv(99)) == made
    with socket.create_connection(client.ECHO) as one: exchange(one, count)
def asks(count, old=socket.socket(socket.AF_INET, socket.SOCK_DGRAM)):
    old.sendto(b"%d" % count, client.ECHO); assert old.recvfrom(99) == (b"%d" % count, client.ECHO)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one: one.connect(client.ECHO); one.send(b"%d" % count); assert int(one.recv(99)) == count
def repeat(step):
    for count in itertools.count():
        if os.path.exists("talks.on"): return
        step(count); time.sleep(0.002)
        with open(step.__name__, "a") as file: file.write(".")
threading.excepthook = lambda failed: (threading.__excepthook__(failed), os._exit(1))
asks(0); wait("0")
for step in holds, connects, asks: threading.Thread(target=repeat, args=[step]).start()
