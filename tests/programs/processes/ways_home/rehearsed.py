import fcntl, threading
wait("0")
output, other, lock = os.dup(1), open("other", "w"), open("lock", "w")
os.dup2(other.fileno(), 1); fcntl.flock(lock, fcntl.LOCK_EX)
if os.fork() == 0:
    lock.close(); threading.Thread(target=wait, args=["rehearsed"]).start(); wait("home"); os._exit(7)
while not os.path.exists("rehearsed.on"): time.sleep(0.01)
os.dup2(output, 1); lock.close()
wait("unlocked")
print(os.wait()[1] >> 8)
