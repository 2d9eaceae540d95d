import mmap
written = [mmap.mmap(os.open(f"{name}/1", os.O_RDWR), 0) for name in "ab"]
removed = [mmap.mmap(os.open(f"{name}/2", os.O_RDONLY), 0, mmap.MAP_PRIVATE) for name in "ab"]
os.unlink("a/2"); os.unlink("b/2")
for step in 1, 2, 3, 4:
    wait(str(step))
    assert [memory[:1] for memory in written + removed] == [b"a", b"b"] * 2, step
    for memory, name in zip(written, b"ab"): memory[step] = name
assert at_home("head -qc5 a/1 b/1") == "aaaaabbbbb"
