"""A child writes numbers to a pseudo-terminal faster than its parent reads them, until the file `end` is there."""
import itertools
import os
import time

master, slave = os.openpty()
if os.fork() == 0:
    os.close(master)
    for number in itertools.takewhile(lambda _: not os.path.exists("end"), itertools.count()):
        os.write(slave, b"%07d\n" % number)
    os.write(slave, b"the end\n")
    os._exit(0)
os.close(slave)
for number in itertools.count():
    line = b""
    while len(line) < 9:
        line += os.read(master, 9 - len(line))
    if line == b"the end\r\n":
        break
    assert line == b"%07d\r\n" % number, (number, line)
    if not os.path.exists("end"):
        time.sleep(0.01)
os.wait()
print("right")
