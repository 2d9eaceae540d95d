import os, sys, time
kids = []
for n in range(3):
    pid = os.fork()
    if pid == 0:
        blob = os.urandom(1 << 20) * int(sys.argv[1])
        open(f'filled{n}', 'w').close()
        while not os.path.exists('end'): time.sleep(0.02)
        os._exit(n)
    kids.append(pid)
for n, pid in enumerate(kids):
    print(n, os.waitpid(pid, 0)[1], flush=True)
