import mmap, os, random, time
m = mmap.mmap(-1, 64 << 20, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
m.madvise(mmap.MADV_HUGEPAGE)
count = [0] * (len(m) >> 12)
said = lambda page: (count[page] * 1000003 + page).to_bytes(8, 'little')
def write(page):
    count[page] += 1
    m[page << 12:(page << 12) + 8] = said(page)
for page in range(len(count)): write(page)
open('/srv/ready', 'w').close()
dice = random.Random(1)
while not os.path.exists('/srv/go'):
    for _ in range(20): write(dice.randrange(len(count)))
    time.sleep(0.005)
print(sum(m[page << 12:(page << 12) + 8] != said(page) for page in range(len(count))), 'wrong')
