# A parent with MIB of memory, half of it in a memfd, and four forked workers. For each line of input, it tells how much
# anonymous memory all five take, KiB.
import mmap, os, re, sys, time

half = int(sys.argv[1]) << 19
file = os.memfd_create("table")
os.ftruncate(file, half)
memories = [mmap.mmap(-1, half, flags=mmap.MAP_PRIVATE), mmap.mmap(file, half)]
for memory in memories:
    while memory.tell() < half:
        memory.write(os.urandom(1 << 16))
pids = [os.getpid()]
for _ in range(4):
    pids.append(os.fork())
    while pids[-1] == 0:
        time.sleep(0.1)
        if os.getppid() != pids[0]:
            os._exit(0)
print(flush=True)
for line in sys.stdin:
    print(sum(int(re.search(r"Pss_Anon: +(\d+)", open(f"/proc/{pid}/smaps_rollup").read())[1]) for pid in pids), flush=True)
