def settled():
    name = str(os.getpid()); os.mkdir(name); os.chdir(name); os.umask(0o77)
    log = open("log", "wb", 0); fcntl.flock(log, fcntl.LOCK_EX)
    thread = threading.Thread(target=time.sleep, args=[1000]); thread.start()
    libc, timer, times = ctypes.CDLL(None), ctypes.c_void_p(), (ctypes.c_long * 4)(0, 0, 1000, 0)
    libc.timer_create(1, None, ctypes.byref(timer)); libc.timer_settime(timer, 0, times, None)
    def is_kept():
        assert libc.timer_gettime(timer, times) == 0 and times[2] > 0
        log.write(b"x")
        try: fcntl.flock(open("log"), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return os.path.getsize("log") == log.tell() and os.umask(0o77) == 0o77 and os.path.exists(f"/proc/self/task/{thread.native_id}")
    return is_kept
workers = [worker(), worker(settled)]
for step in range(5):
    work(step)
    assert all(shares := [ask(one) for one in workers]), (step, shares)
    if step in (0, 3): workers.append(worker(settled))
end(workers)
