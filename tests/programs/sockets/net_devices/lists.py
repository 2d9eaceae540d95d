import ctypes, struct, threading
libc = ctypes.CDLL(None)
def devices():
    first, found = ctypes.c_void_p(), []
    assert libc.getifaddrs(ctypes.byref(first)) == 0
    entry = first.value
    while entry:
        entry, name, flags, *addresses = struct.unpack("PPIPP", ctypes.string_at(entry, 40))
        found.append((ctypes.string_at(name), flags, [at and ctypes.string_at(at, 16) for at in addresses]))
    libc.freeifaddrs(first)
    return found
def like_go():
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as one:
        one.bind((0, 0)); one.sendto(struct.pack("IHHIIB", 17, 22, 0x301, 1, 0, 0), (0, 0))
        part, sender = one.recvfrom(4096)
        return part[:999], sender, one.getsockname()
wanted = devices(); assert len(wanted) > 90
