import os, random, signal, time
SIZE, PAGE = 24 << 20, 4096
signals = [0]
def count(*_):
    signals[0] += 1
signal.signal(signal.SIGRTMIN, count)
there = bytearray(random.Random(7).randbytes(SIZE))
log = open("log", "a", buffering=1)
open("ready", "w").close()
step = wrong = 0
while not os.path.exists("go"):
    step += 1
    there[step * PAGE % SIZE] = step % 256
    log.write(f"{step}\n")
    wrong += open("answer").read() != "42"
    time.sleep(0.01)
wanted = bytearray(random.Random(7).randbytes(SIZE))
for n in range(1, step + 1):
    wanted[n * PAGE % SIZE] = n % 256
lines = open("log").read().split()
print(there == wanted, lines == [str(n) for n in range(1, step + 1)], wrong, signals[0])
