import concurrent.futures, multiprocessing, os, socket, time
if __name__ == "__main__":
    ours, theirs = socket.socketpair()
    pool, n = concurrent.futures.ProcessPoolExecutor(2, multiprocessing.get_context("spawn")), 0
    while not os.path.exists("end"):
        n += 1
        ours.send(b"%d" % sum(pool.map(abs, [n] * n, timeout=30)))
        print(theirs.recv(99).decode(), flush=True)
        time.sleep(0.02)
