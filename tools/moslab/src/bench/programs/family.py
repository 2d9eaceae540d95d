# A job of PROCESSES processes with MIB of memory, which write a little all the time. Several processes share half of the
# memory. A single one has a file mapped shared instead. For each line of input, the first process tells the longest time
# for which it stood still since the last line, ms.
import mmap, os, select, sys, time

processes, mib = map(int, sys.argv[1:])


def filled(memory):
    block = os.urandom(1 << 16)
    for _ in range(len(memory) // len(block)):
        memory.write(block)
    return memory


if processes > 1:
    mib //= 2
    shared = filled(mmap.mmap(-1, mib << 20))
else:
    with open(f"mapped-{os.getpid()}", "w+b") as file:
        file.truncate(1 << 20)
        shared = mmap.mmap(file.fileno(), 0)
shared[:processes] = bytes(processes)
first = os.getpid()
me = next((child for child in range(1, processes) if os.fork() == 0), 0)
own = filled(mmap.mmap(-1, (mib << 20) // processes, flags=mmap.MAP_PRIVATE))
shared[me] = 1
while 0 in shared[:processes]:
    time.sleep(0.01)
if me == 0:
    print(flush=True)
step, longest, last = 0, 0, time.time()
while me == 0 or os.getppid() == first:
    step += 1
    at = (step // 10 * 4096 + 100 + me) % len(own)
    own[at] = shared[100 + me] = step & 255
    if me == 0 and step % 50 == 0 and select.select([0], [], [], 0)[0]:
        if not os.read(0, 100):
            break
        print(longest * 1e3, flush=True)
        longest, last = 0, time.time()
    time.sleep(0.01 if me else 0.0005)
    assert own[at] == shared[100 + me] == step & 255
    now = time.time()
    longest, last = max(longest, now - last), now
