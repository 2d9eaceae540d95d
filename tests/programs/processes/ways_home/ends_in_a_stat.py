import resource, threading
resource.setrlimit(resource.RLIMIT_AS, (1 << 40, 1 << 40))
def look():
    while True: os.stat('/etc/passwd')
wait('0')
for n in range(200):
    child, pause = os.fork(), 0.002 + n % 19 / 1e4
    if not child and n % 2: look()
    if not child: threading.Thread(target=look).start(); time.sleep(pause); os._exit(0)
    if n % 2: time.sleep(pause); os.kill(child, 9)
    assert os.waitpid(child, 0)[1] == n % 2 * 9
wait('1')
