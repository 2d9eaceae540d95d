import os
for a in range(12):
    for b in range(12):
        folder = "w/%02d a long name for a folder/%02d another one, longer still" % (a, b)
        os.makedirs(folder)
        for c in range(12):
            name = "%s/%02d is a file with a name of some length" % (folder, c)
            with open(name, "w") as file: file.write("line %d needle %d\n" % (a * b, c) * (c + 1))
            os.utime(name, (1e9 + c, 1e9 + a))
        os.symlink("../..", folder + "/up")
os.makedirs("w/new\nline \udcff (deleted)/x"); os.mkfifo("w/fifo"); os.chmod("w/fifo", 0o600)
