changes = {"printf new 1<>F": b"new", "printf er >>F": b"older", "truncate -s 1 F": b"o", ": >F": b""}
(pipe, into), copy = os.pipe(), os.open("copy", os.O_RDWR | os.O_CREAT)
def from_pipe(count): return os.read(pipe, 9) if count else b""
ways = [lambda fd: os.pread(copy, os.copy_file_range(fd, copy, 9, 0, 0), 0),
        lambda fd: from_pipe(os.sendfile(into, fd, 0, 9)), lambda fd: from_pipe(os.splice(fd, into, 9, 0))]
for number, (change, wanted) in enumerate(changes.items()):
    for is_own in True, False:
        for shell in at_home, os.system:
            for at, way in enumerate(ways):
                name = f"{number}{is_own}{shell.__name__}{at}"; fd = new_file(name, is_own)
                assert [way(fd) for _ in range(3)] == [b"old"] * 3, name
                shell(change.replace("F", name)); assert way(fd) == wanted, name
