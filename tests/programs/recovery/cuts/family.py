import ctypes, os, select, signal, sys, threading
seen, device = [], os.stat("/srv").st_dev
signal.signal(signal.SIGCHLD, lambda *_: seen.append("SIGCHLD"))
signal.signal(signal.SIGCONT, lambda *_: seen.append("SIGCONT"))
child = os.fork()
while child == 0:
    pass
def waits():
    poll, events = select.epoll(), ctypes.create_string_buffer(64)
    seen.append(ctypes.CDLL(None).epoll_wait(poll.fileno(), events, 1, -1))
def asks():
    while os.stat("/srv").st_dev == device:
        select.select([], [], [], 0.01)
    seen.append("another device")
for work in waits, asks:
    threading.Thread(target=work, daemon=True).start()
for line in sys.stdin:
    print(line.strip(), seen, flush=True)
os.kill(child, 9)
