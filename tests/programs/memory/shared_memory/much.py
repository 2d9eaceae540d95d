import hashlib, mmap, os, sys, time
size = int(sys.argv[1]) << 20
memfd = os.memfd_create('much'); os.ftruncate(memfd, size)
maps = [mmap.mmap(memfd, size), mmap.mmap(-1, size)]
block = os.urandom(1 << 20)
for at in range(0, size, 1 << 20):
    maps[0][at:at + (1 << 20)] = block[at >> 20:] + block[:at >> 20]
    maps[1][at:at + (1 << 20)] = block
sums = [hashlib.sha256(m).hexdigest() for m in maps]
pid = os.fork()
open('ready', 'a').write('x')
while not os.path.exists('stop'):
    time.sleep(0.01)
ok = [hashlib.sha256(m).hexdigest() for m in maps] == sums
if pid == 0: os._exit(0 if ok else 1)
print(ok, os.waitpid(pid, 0)[1], os.fstat(memfd).st_blocks * 512 == size, flush=True)
