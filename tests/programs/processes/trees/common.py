import hashlib, mmap, os, time
size = 48 << 20
m = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
block = os.urandom(1 << 20)
for at in range(0, size, 1 << 20):
    m[at:at + (1 << 20)] = block[at >> 20:] + block[:at >> 20]
kids = []
for n in range(3):
    pid = os.fork()
    if pid == 0:
        for at in range(n * 4096, size, 64 << 12): m[at:at + 3] = b'kid'
        sum = hashlib.sha256(m).hexdigest()
        open(f'filled{n}', 'w').close()
        while not os.path.exists('stop'): time.sleep(0.02)
        os._exit(0 if hashlib.sha256(m).hexdigest() == sum else 1)
    kids.append(pid)
for at in range(5 << 12, size, 64 << 12): m[at:at + 6] = b'parent'
sum = hashlib.sha256(m).hexdigest()
open('ready', 'w').close()
while not os.path.exists('stop'): time.sleep(0.02)
print(hashlib.sha256(m).hexdigest() == sum, [os.waitpid(pid, 0)[1] for pid in kids], flush=True)
