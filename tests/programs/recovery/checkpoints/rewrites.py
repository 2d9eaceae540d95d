import os, time, zlib
memory = bytearray(os.urandom(16 << 20))
for turn in range(7):
    length = len(memory) if turn < 5 else 5000
    memory[-length:] = os.urandom(length)
    known = zlib.crc32(memory)
    open(f"ready{turn}", "w").close()
    while not os.path.exists(f"go{turn}"): time.sleep(0.01)
    assert zlib.crc32(memory) == known, turn
