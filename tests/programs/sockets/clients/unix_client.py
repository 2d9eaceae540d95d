import errno, select, struct
def connect(name, kind=socket.SOCK_STREAM):
    one = socket.socket(socket.AF_UNIX, kind); one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("2q", 0, 200000))
    return errno.errorcode.get(one.connect_ex(name), one)
def facts(name):
    one = connect(name); select.select([one], [], [])
    return one.recv(99, socket.MSG_WAITALL) == b"%d %d" % (os.getpid(), os.getuid()), one.getpeername(), one.getsockname(), one.get_inheritable()
def everything():
    connect("/srv/log", socket.SOCK_DGRAM).send(b"line;")
    return [facts(name) for name in ("/srv/server", "../server", "\0server")], [connect(name) for name in ("/srv/dead", "/srv/log", "/srv/jobs/job.py")]
wanted = everything(); wait("0"); facts("/srv/server"); connect("/srv/log", socket.SOCK_DGRAM); wait("1")
held = connect("/srv/server"); print(everything() == wanted, wanted[0][0][0], *wanted[1])
wait("2"); wait("3"); print(held.recv(99) == b"%d %d" % (os.getpid(), os.getuid()))
try: held.recv(1)
except BlockingIOError: wait("away")
print(connect("/srv/closed/server"))
