def refused(one): one.send(b"x"); return one.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED
def connected(family, ip): one = socket.socket(family, socket.SOCK_DGRAM); one.connect((ip, 7300)); return one
def both(): return [connected(socket.AF_INET, "127.0.0.1"), connected(socket.AF_INET6, "::1")]
sockets = both(); wait("0")
sockets += both()
for step in "1", "2":
    assert all(refused(one) for one in sockets * 20); wait(step)
while not os.path.exists("/srv/jobs/serves"): pass
for step in "3", "end":
    for one in sockets: one.send(b"7"); assert one.recv(9) == b"7"
    wait(step)
