changes = {"printf new 1<>F": b"new", "printf er >>F": b"older", "truncate -s 1 F": b"o",
           "ln F F.2; printf b 1<>F.2": b"bld", "mv F F.2; printf e 1<>F.2": b"eld"}
for number, (change, wanted) in enumerate(changes.items()):
    for is_own in True, False:
        for shell in at_home, os.system:
            name = f"{number}{is_own}{shell.__name__}"
            fd = new_file(name, is_own); warm(fd); shell(change.replace("F", name))
            assert os.pread(fd, 9, 0) == wanted, name
fd = os.open("written", os.O_RDWR | os.O_CREAT)
for length in range(1, 5):
    os.write(fd, b"x"); assert os.pread(fd, 9, 0) == b"x" * length; warm(fd)
