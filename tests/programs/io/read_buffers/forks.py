import ctypes, threading
os.mkfifo("fifo")
fifo, memory, got = os.open("fifo", os.O_RDWR), bytearray(20000), []
view, place = memoryview(memory), (ctypes.c_char * 20000).from_buffer(memory)
reads = [lambda: ctypes.CDLL(None).read(fifo, place, 20000), lambda: os.readv(fifo, [view[9000:9003], view[:0], view[:9000]])]
wait("home")
for step, read in enumerate(reads):
    reader = threading.Thread(target=lambda: got.append(read()))
    reader.start()
    while "fuse" not in (sleep := open(f"/proc/self/task/{reader.native_id}/wchan").read()) and "answer" not in sleep:
        time.sleep(0.01)
    os.waitpid(os.fork() or os._exit(0), 0)
    view[:] = b"-" * 20000
    wait(str(step))
    reader.join()
    print(got[-1], memory[:7].decode(), memory[9000:9004].decode())
