import os, threading, time
def watch(name):
    clocks = [time.CLOCK_PROCESS_CPUTIME_ID, time.CLOCK_THREAD_CPUTIME_ID, time.pthread_getcpuclockid(threading.get_ident())]
    last, rounds = [0] * 3, 0
    # Mostly it stands in the function that reads a clock.
    while rounds % 500 or not os.path.exists("/srv/end"):
        now = [time.clock_gettime_ns(clock) for clock in clocks]
        for one in range(3):
            if now[one] < last[one]: print(name, one, last[one], now[one], flush=True)
        last, rounds = now, rounds + 1
        if rounds % 5000 == 0: open("/srv/rounds", "w").close()
    return last
begin = time.monotonic_ns(), time.time_ns()
other = threading.Thread(target=watch, args=("thread",)); other.start()
last = watch("main"); other.join()
if os.fork() == 0:
    # A child has used nothing yet.
    print(time.process_time() < 0.5, flush=True); os._exit(0)
os.wait()
print(time.process_time_ns() >= last[0] > 1000000000, abs(time.monotonic_ns() - begin[0] - time.time_ns() + begin[1]) < 10**9)
