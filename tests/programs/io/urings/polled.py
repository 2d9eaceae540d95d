import glob
threads = lambda: sum(open(name).read().startswith("iou-sqp") for name in glob.glob("/proc/self/task/*/comm"))
rings = [Polled()]
for step in range(5):
    wait(str(step)); rings.append(Polled())
assert threads() == 0
log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
for ring in reversed(rings):
    ring.prepare(READ + 1, log, 0, b"x", 1); assert ring.result() == 1
print(open("log").read()); wait("used")
