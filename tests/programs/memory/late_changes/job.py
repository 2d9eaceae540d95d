import ctypes, mmap, os, sys, time
libc, top, size = ctypes.CDLL(None), os.getcwd(), 3 << 20
def after(name):
    while not os.path.exists(f'{top}/{name}'): time.sleep(0.02)
def mapped(): return mmap.mmap(os.open('file', os.O_RDWR), 0)
def outside(work=int):
    if not os.fork():
        if not os.fork(): kept = work(); os.mkdir('done'); after('end')
        os._exit(0)
    os.wait()
exec(sys.argv[1]); os.mkdir(top + '/begun'); after('fill')
memory = os.urandom(size); os.mkdir(top + '/ready'); after('go')
exec(sys.argv[2]); after('end')
