import hashlib, os, subprocess, sys, time
if len(sys.argv) == 1:
    sys.exit(subprocess.run([sys.executable, sys.argv[0], 'child']).returncode)
def sums(): return [hashlib.md5(block).digest() for block in blocks]
blocks = [bytearray(os.urandom(100000)) for _ in range(60)]
known, turn = sums(), 0
while not os.path.exists('stop'):
    open('ready%d' % turn, 'w').close()
    while not os.path.exists('go%d' % turn): time.sleep(0.02)
    if sums() != known: sys.exit('its memory is another one in turn %d' % turn)
    for block in blocks[turn::7]: block[5000:5003] = b'new'
    known, turn = sums(), turn + 1
print('all is there')
