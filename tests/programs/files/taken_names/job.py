import mmap
os.chdir("disk/a")
mapped = mmap.mmap(os.open("file", 0), 0, mmap.MAP_PRIVATE)
folders = [os.open("empty", how) for how in (0, 0, os.O_PATH)]
look = lambda: (os.listdir().count("file"), open("file").read(), mapped[:], [os.fstat(fd).st_ino for fd in folders])
before = look()
for step in "012345":
    wait(step)
    try: print(look() == before or look())
    except OSError as error: print(error)
