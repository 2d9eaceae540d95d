import resource
def times():
    both = [resource.getrusage(who)[:2] for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return [*both[0], *both[1], *os.times()[:4]]
def compute():
    global last
    until = time.process_time() + 0.2
    while time.process_time() < until:
        before, last = last, times()
        assert all(new >= old for old, new in zip(before, last)), (before, last)
last = times()
for step in "01234":
    compute(); wait(step)
if os.fork() == 0:
    last = times(); assert sum(last[:4]) < 0.2, "a child begins at 0"
    compute(); os._exit(0)
assert os.wait()[1] == 0
last = times()
assert abs(last[0] + last[1] - time.process_time()) < 0.2 and abs(sum(last[:4]) - sum(last[4:])) < 0.05, last
print(sum(last[:4]))
