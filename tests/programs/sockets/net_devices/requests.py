import ctypes, fcntl, struct
def ask(family, request, argument):
    with socket.socket(family, socket.SOCK_DGRAM) as one:
        try: return fcntl.ioctl(one, request, argument)
        except OSError as error: return error.errno
def addresses(room, has_buffer=True):
    buffer = ctypes.create_string_buffer(b"-" * 5000)
    return ask(socket.AF_INET, 0x8912, struct.pack("iP", room, has_buffer * ctypes.addressof(buffer)))[:4], buffer.raw
def everything():
    reads = 0x8913, 0x8915, 0x8917, 0x8919, 0x891b, 0x891d, 0x8921, 0x8927, 0x8933, 0x8942
    names = b"lo", b"lo:7", b"eth0", b"none"
    told = [ask(family, request, struct.pack("40s", name)) for family in (1, 2) for request in reads for name in names]
    return told, socket.if_indextoname(socket.if_nametoindex("eth0")), addresses(0, False), [addresses(room) for room in (-1, 0, 99, 5000)]
wanted = everything(); wait("0")
print(everything() == wanted, ask(socket.AF_INET, 0x8912, struct.pack("iP", 40, 8))); wait("1")
print(ask(socket.AF_INET, 0x8922, struct.pack("16si20x", b"lo", 1500))); wait("end")
