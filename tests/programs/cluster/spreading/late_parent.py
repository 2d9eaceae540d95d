import os, threading, time
house = lambda: os.readlink('/proc/self/ns/pid')
while house() == os.environ['AT_HOME']: pass
def work():
    while not os.path.exists('back'): sum(range(99999))
    while house() == os.environ['AT_HOME']: pass
for _ in range(4):
    if not os.fork():
        thread = threading.Thread(target=work); thread.start(); thread.join(); os._exit(7)
while house() != os.environ['AT_HOME']: time.sleep(0.1)
open('back', 'w')
print(*(os.wait()[1] >> 8 for _ in range(4)))
