import threading
get, bind = os.sched_getaffinity, os.sched_setaffinity
every = get(0); first, last = {min(every)}, {max(every)}
def thread():
    made = threading.Thread(target=time.sleep, args=[1000], daemon=True); made.start()
    return made.native_id
wait("0"); wait("1")
for cpu in every: bind(0, {cpu}); assert get(0) == {cpu}
bind(0, every)
bound, free = thread(), thread()
bind(bound, last); os.sched_setscheduler(free, os.SCHED_BATCH, os.sched_param(0)); os.setpriority(0, free, 9)
state = lambda: [(get(tid), os.sched_getscheduler(tid), os.getpriority(0, tid)) for tid in (0, bound, free)]
away = state(); assert away[1][0] == last and away[2] == (every, os.SCHED_BATCH, 9)
wait("2")
assert state() == away, state()
# Only its deputy knows that this job is bound.
wait("3")
bind(free, first); assert (get(bound), get(free)) == (last, first)
bind(bound, every); bind(free, every)
wait("4")
try: bind(0, {8000}); sys.exit("no such CPU")
except OSError: assert get(0) == every
wait("5")
