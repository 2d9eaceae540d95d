import os, random, time
SIZE, PART, PAGE = 64 << 20, 32 << 20, 4096
there = bytearray(random.Random(7).randbytes(SIZE))
open("ready", "w").close()
n = 0
while not os.path.exists("go"):
    n += 1
    there[7:PART:PAGE] = bytes([n % 256]) * (PART // PAGE)
    time.sleep(0.5)
wanted = bytearray(random.Random(7).randbytes(SIZE))
wanted[7:PART:PAGE] = bytes([n % 256]) * (PART // PAGE)
print(there == wanted)
