import ctypes, os, termios, threading, time
def wait(name):
    while not os.path.exists(name): time.sleep(0.01)
def ask(call):
    while True:
        try: call()
        except (OSError, termios.error): pass
wait('/srv/go')
file, (_, pipe), libc = os.open('/srv/bound/file', os.O_RDWR | os.O_CREAT), os.pipe(), ctypes.CDLL(None)
for call in (lambda: termios.tcgetattr(file), lambda: libc.listen(file, 1), lambda: os.splice(file, pipe, 0)):
    threading.Thread(target=ask, args=(call,)).start()
time.sleep(0.2)
open('/srv/asks', 'w').close()
