import hashlib, os, time
data = bytearray(os.urandom(96 << 20))
known = hashlib.sha256(data).digest()
open('/srv/ready', 'w').close()
while not os.path.exists('/srv/go'):
    time.sleep(0.01)
child = os.fork()
if child == 0:
    os._exit(0 if hashlib.sha256(data).digest() == known else 3)
for _ in range(2):
    data[::4096] = bytes(byte ^ 1 for byte in data[::4096])
print(os.waitpid(child, 0)[1], hashlib.sha256(data).digest() == known)
