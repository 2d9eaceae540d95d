import resource
for worker in range(3):
    if not os.fork():
        with open(f"pid{worker}", "w") as told: told.write(str(os.getpid()))
        brought = open("log", "ab", 0)
        wait(f"apart{worker}")
        for length in [70, 900, 6000] * 60:
            line = b"%d" % worker * length + b"\n"
            os.writev(brought.fileno(), [line[:5], line[5:]])
            with open("log", "a+b", 0) as anew: anew.write(line)
            time.sleep(0.001)
        resource.setrlimit(resource.RLIMIT_FSIZE, (4096, -1))
        with open(f"cut{worker}", "ab", 0) as cut: assert [cut.write(bytes(3000)) for _ in "12"] == [3000, 1096]
        os._exit(0)
for _ in range(3): assert os.wait()[1] == 0
lines = open("log").read().split()
assert len(lines) == 1080 and all(len(set(line)) == 1 for line in lines)
assert [os.path.getsize(f"cut{worker}") for worker in range(3)] == [4096] * 3
