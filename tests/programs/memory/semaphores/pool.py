import multiprocessing
def begin(semaphores):
    global meeting; meeting = semaphores
    with open("pids", "a") as pids: print(os.getpid(), file=pids, flush=True)
def work(n):
    meeting[n % 2].release(); meeting[1 - n % 2].acquire()
    return n * n
if __name__ == "__main__":
    wait("0")
    context = multiprocessing.get_context(METHOD)
    with context.Pool(2, begin, [[context.Semaphore(0), context.Semaphore(0)]]) as pool:
        for step in "12": wait(step); print(sum(pool.map(work, range(10), 1)))
