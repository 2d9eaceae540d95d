import mmap, re
wait("0")
def libraries(text): return re.findall(rb"(?m)^([0-9a-f]{8,12})-[0-9a-f]+ r-xp .*(/.*)$", text)
files = [open("/proc/self/" + name, "rb", 0) for name in ("maps", "smaps", "maps")]
wanted, texts = libraries(files[2].read()), [b"", b""]
for at in 0, 1:
    while b"libc.so" not in texts[at]: texts[at] += files[at].read(37)
more = [mmap.mmap(-1, 4 << 20) for _ in range(9)]
wait("read")
os.listdir("/proc")
for at in 0, 1: assert libraries(text := texts[at] + files[at].read()) == wanted, text
assert files[2].read() == b"" and files[2].seek(0) == 0 and libraries(files[2].read()) == wanted
