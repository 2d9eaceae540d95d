import os, select, socket, struct
os.chdir("/srv"); os.umask(0); os.mkdir("closed", 0o700)
def bound(name, kind=socket.SOCK_STREAM): one = socket.socket(socket.AF_UNIX, kind); one.bind(name); return one
servers, dead, log = [bound(name) for name in ("server", "\0server", "closed/server")], bound("dead"), bound("log", socket.SOCK_DGRAM)
[one.listen() for one in servers]; kept = []; open("serves", "w")
while True:
    for ready in select.select(servers + [log], [], [])[0]:
        if ready is log: open("logged", "ab", 0).write(log.recv(99)); continue
        kept.append(ready.accept()[0])
        pid, user, _ = struct.unpack("3i", kept[-1].getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        kept[-1].send(b"%d %d" % (pid, user))
