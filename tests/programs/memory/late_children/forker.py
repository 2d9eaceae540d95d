import mmap, random, re
PAGES = 8192
memory = mmap.mmap(-1, PAGES << 12, flags=mmap.MAP_PRIVATE)
wiped = mmap.mmap(-1, 1 << 16, flags=mmap.MAP_PRIVATE); wiped.madvise(18); wiped[0] = 1
memory.write(os.urandom(len(memory)))
first = lambda page: memory[page << 12:(page << 12) + 8]
known = [first(page) for page in range(PAGES)]
def change():
    for page in random.sample(range(PAGES), 20): known[page] = memory[page << 12:(page << 12) + 8] = os.urandom(8)
    for page in random.sample(range(PAGES), 10): known[page] = bytes(8); memory.madvise(mmap.MADV_DONTNEED, page << 12, 4096)
is_right = lambda: all(first(page) == known[page] for page in range(PAGES))
where = lambda: os.readlink("/proc/self/ns/pid")
wait("0")
while not os.path.exists("end.on"):
    if os.fork() == 0:
        born = where(); change(); time.sleep(0.25)
        common = int(re.search(r"Shared_Dirty: +(\d+)", open("/proc/self/smaps_rollup").read())[1])
        if where() != born and common > 16 << 10: open("kept", "w").close()
        os._exit(not is_right() or wiped[0])
    change()
    assert os.wait()[1] == 0 and is_right() and wiped[0] == 1
    open("turn", "w").close()
