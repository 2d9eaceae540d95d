def bound(port=0):
    one = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW); one.bind((port, 0))
    return one, one.getsockname()[0]
def answers(one, port):
    one.sendto(struct.pack("IHHIIB", 17, 18, 0x301, 1, 0, 0), (0, 0))
    while (part := one.recv(65536))[4] != 3: pass
    return struct.unpack_from("I", part, 12)[0] == port
wait("0"); like_go(); wait("1")
closed = bound(); print(answers(*closed)); closed[0].close()
first = bound(); print(first[1] == os.getpid(), answers(*first)); wait("2")
second = bound(); print(second[1] != first[1])
try: bound(first[1])
except OSError as error: print(error.errno)
wait("3"); print(answers(*first), answers(*second))
