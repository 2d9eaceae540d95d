import concurrent.futures, fcntl, resource, threading
def calls():
    fcntl.lockf(lock, fcntl.LOCK_EX)
    try: os.kill(1, 0)
    except PermissionError: print("refused")
    resource.prlimit(os.getpid(), resource.RLIMIT_CORE, (0, 0))
    assert os.getsid(threading.get_native_id()) == os.getsid(0) and os.fstatvfs(lock.fileno()).f_blocks
wait("0")
lock = open("lock", "w")
with concurrent.futures.ThreadPoolExecutor() as pool: pool.submit(calls).result()
wait("made")
