import hashlib, os, sys, time
mib, steps, pause = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
# Neighbours have nothing in common that could be compressed, and no two pages are equal.
noise = memoryview(hashlib.shake_128().digest((min(mib, 16) + 1) << 20))
blocks = [bytearray(noise[(i % 16 << 20) + i // 16:][:1 << 20]) for i in range(mib)]
del noise
print("filled", mib, flush=True)
state = 1
for step in range(steps):
    state = (state * 6364136223846793005 + 1442695040888963407) % (1 << 64)
    block = blocks[(state >> 33) % mib]
    at = (state >> 20) % ((1 << 20) - 64)
    block[at:at + 64] = hashlib.sha512(bytes(block[at:at + 64]) + b"%d" % step).digest()
    time.sleep(pause)
    if step % 50 == 49:
        print("step", step, flush=True)
while not os.path.exists(sys.argv[4]):
    time.sleep(0.02)
total = hashlib.sha1()
for block in blocks:
    total.update(block)
print("sum", total.hexdigest(), flush=True)
