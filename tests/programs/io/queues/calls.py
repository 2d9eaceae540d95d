import ctypes, errno, os, select, signal, struct, time
libc = ctypes.CDLL(None, use_errno=True); NEW = os.O_RDWR | os.O_CREAT | os.O_EXCL
def done(result): return result if result >= 0 else errno.errorcode[ctypes.get_errno()]
def attributes(flags): return struct.pack("8q", flags, 2, 100, *[0] * 5)
def queue(name, flags): return done(libc.mq_open(name, flags, 0o666, attributes(0)))
def soon(): return struct.pack("2q", *divmod(time.time_ns() + 10**8, 10**9))
def send(to, text, priority=0, until=None): return done(libc.mq_timedsend(to, text, len(text), priority, until))
def receive(of, room=99999, until=None):
    text, priority = ctypes.create_string_buffer(room), ctypes.c_uint()
    got = done(libc.mq_timedreceive(of, text, room, ctypes.byref(priority), until))
    return got if type(got) is str else (text[:got], priority.value)
def change(of, flags):
    old = ctypes.create_string_buffer(64); return done(libc.mq_setattr(of, attributes(flags), old)), old.raw
