import ctypes, mmap, termios
libc = ctypes.CDLL(None, use_errno=True)
def ask(fd, request, address):
    return libc.ioctl(fd, ctypes.c_ulong(request), ctypes.c_void_p(address)) and ctypes.get_errno()
def look():
    open("page", "wb").write(b"-" * 4096)
    own = [os.open("page", os.O_RDONLY), os.open("page", os.O_RDWR), os.open("page", os.O_PATH), os.open(".", os.O_RDONLY),
           os.open("/dev/null", os.O_RDWR), os.open("/dev/tty", os.O_RDWR), *os.pipe(), socket.socket().detach()]
    found = []
    for fd in 0, 3, 99, *own:
        for request in termios.TCGETS, termios.TIOCGWINSZ, 0x802c542a:
            # The result's page has yet to be read from home.
            with mmap.mmap(own[1], 0, mmap.MAP_PRIVATE) as page:
                address = ctypes.addressof(ctypes.c_char.from_buffer(page))
                found.append((ask(fd, request, address), page[:64], ask(fd, request, 8)))
    for fd in own: os.close(fd)
    return found
known = look()
assert os.get_terminal_size(0) == (97, 31) and {errno for errno, *_ in known} == {0, 9, 25}
for step in "0123":
    wait(step); assert look() == known == look()
