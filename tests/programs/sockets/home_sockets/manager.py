import os, socket, struct, subprocess, sys, threading, time
os.umask(0); log = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); log.bind("log")
ours, theirs = socket.socketpair()
for one in ours, log: one.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
job = subprocess.Popen(["mosrun", "-J", "away", *sys.argv[2:], "/usr/bin/python3", "-u", "job.py"], stdin=theirs, stdout=theirs, user=sys.argv[1])
theirs.close(); ours.send(b"first second ")
def messages(one):
    while (got := one.recvmsg(9999, 99))[0]:
        pid, user, _ = struct.unpack("3i", got[1][0][2])
        yield got[0].decode() if user and (pid == job.pid or one is ours) else f"from {pid} of {user}"
        time.sleep(0.005)
logged = []; reader = threading.Thread(target=lambda: logged.extend(messages(log)), daemon=True); reader.start()
print("".join(messages(ours)), end=""); ours.close(); job.wait()
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"", "log"); reader.join(); print(*logged); sys.exit(job.returncode)
