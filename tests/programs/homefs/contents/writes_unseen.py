import mmap, os, sys
home, guest = sys.argv[1:]
def read(root, name):
    os.statvfs(guest)
    with open(f"{root}/{name}", "rb") as file: return file.read()
for number, name in enumerate(os.listdir(home)):
    for turn in range(3):
        for _ in range(number % 3): assert read(guest, name) == read(home, name)
        with open(f"{home}/{name}", "r+b") as file: memory = mmap.mmap(file.fileno(), 0)
        for _ in range(number % 2 * 2): memory[0] += 1; assert read(guest, name) == memory[:], (name, "mapped")
        memory[0] += 1; memory.close(); assert read(guest, name) == read(home, name), (name, "closed")
