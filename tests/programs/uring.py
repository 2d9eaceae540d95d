"""An io_uring that is made and used as libuv's: it changes an epoll."""
import ctypes, os, select, struct

kernel = ctypes.CDLL(None, use_errno=True)
kernel.mmap.restype = ctypes.c_void_p
NOP, READ, EPOLL_CTL, IN_A_WORKER, WITHOUT_ARRAY, WITH_THREAD = 0, 22, 29, 16, 1 << 16, 2


class Ring:
    def __init__(self, flags=0, entries=256):
        self.epoll, told = select.epoll(), (ctypes.c_uint32 * 30)(0, 0, flags, 0, 10 * (flags == WITH_THREAD))
        self.fd = kernel.syscall(425, entries, told)
        if self.fd < 0 and flags:
            # The flag came with Linux 6.6.
            return self.__init__(0, entries)
        self.tail, self.flags, array, self.head, self.results = (told[at] // 4 for at in (11, 14, 16, 20, 25))
        self.words = (ctypes.c_uint32 * 3072).from_address(kernel.mmap(0, 12288 if entries > 64 else 4096, 3, 1, self.fd, 0))
        self.requests = kernel.mmap(0, 64 * entries, 3, 1, self.fd, 1 << 28)
        if array:
            self.words[array:array + entries] = range(entries)

    def prepare(self, opcode, fd=0, offset=0, data=b"", length=0, flags=0):
        self.data, number = ctypes.create_string_buffer(data), self.words[self.tail]
        request = struct.pack("BBHiQQIIQ24x", opcode, flags, 0, fd, offset, ctypes.addressof(self.data), length, 0, number)
        ctypes.memmove(self.requests + number % 256 * 64, request, 64)
        self.words[self.tail] += 1

    def enter(self, results):
        assert kernel.syscall(426, self.fd, 1, results, 1, None, None) == 1

    def result(self):
        self.enter(1)
        number = self.words[self.head]
        at = self.results + number % 512 * 4
        assert self.words[at] == number
        self.words[self.head] += 1
        return self.words[at + 2]

    def begin_watch(self):
        self.event = os.eventfd(1)
        self.prepare(EPOLL_CTL, self.epoll.fileno(), self.event, struct.pack("=IQ", select.EPOLLIN, self.event), 1)

    def end_watch(self):
        assert self.result() == 0 and self.epoll.poll(0) == [(self.event, select.EPOLLIN)]
        self.epoll.unregister(self.event)
        os.close(self.event)

    def work(self, times):
        """Uses the ring, and leaves a request that the kernel has not taken."""
        for _ in range(times):
            self.begin_watch()
            self.end_watch()
        self.begin_watch()
        return self

    def with_worker(self):
        """Has the kernel make a thread, as it does when an epoll is locked."""
        self.prepare(NOP, flags=IN_A_WORKER)
        self.result()
        return self


class Polled(Ring):
    """The ring for files of libuv 1.45 to 1.48, with a thread of the kernel."""

    def __init__(self):
        super().__init__(WITH_THREAD, 64)
        self.epoll.register(self.fd, select.EPOLLIN)

    def enter(self, results):
        if self.words[self.flags] & 1:
            assert kernel.syscall(426, self.fd, 0, 0, 2, None, None) == 0
        assert self.epoll.poll(60)
