import mmap
at_home("for n in a b; do mkdir plain/$n; mount -t tmpfs none plain/$n; for f in read mapped; do printf $n.... >plain/$n/$f; done; done")
assert os.path.samefile("served/a/read", "served/b/read")
files = [open(f"served/{name}/read", "rb", 0) for name in "ab"]
memories = [mmap.mmap(os.open(f"served/{name}/mapped", os.O_RDWR), 0) for name in "ab"]
for step, name in zip((1, 2, 3, 4), "abba"):
    os.chdir(f"/srv/jobs/served/{name}"); wait(str(step))
    assert [open(path).read(1) for path in ("read", "../a/read", "../b/read")] == [name, "a", "b"], step
    assert [os.pread(file.fileno(), 1, 0) for file in files] == [b"a", b"b"], step
    for memory in memories: memory[step] = memory[0]
for memory in memories: memory.flush()
assert at_home("cat plain/a/mapped plain/b/mapped") == "aaaaabbbbb"
