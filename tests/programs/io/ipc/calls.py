import ctypes, errno, signal, struct, threading
libc = ctypes.CDLL(None, use_errno=True); NOWAIT, UNDO = 0o4000, 0x1000
def done(result): return result if result >= 0 else errno.errorcode[ctypes.get_errno()]
def change(set, by, flags=0): return done(libc.semop(set, struct.pack("3h", 0, by, flags), 1))
def send(queue, kind, text): return done(libc.msgsnd(queue, struct.pack("q", kind) + text, len(text), 0))
def receive(queue, kind, room=99999, flags=0):
    buffer = ctypes.create_string_buffer(8 + room); got = done(libc.msgrcv(queue, buffer, room, ctypes.c_long(kind), flags))
    return got if type(got) is str else buffer[8:8 + got]
def child(work):
    pid = os.fork()
    if pid == 0: os._exit(0 if work() else 1)
    return pid
