folder = os.open("disk", os.O_RDONLY)
asks, answers = open("asks", "r+b", 0), open("answers", "r+b", 0)
wait("0")
for turn in range(50):
    free = [os.fstatvfs(folder).f_bfree for _ in range(5)][-1]
    with open(f"disk/own{turn}", "wb") as file: file.write(b"x")
    assert os.fstatvfs(folder).f_bfree == free - 1
    asks.write(b"\n"); answers.read(1)
    assert os.fstatvfs(folder).f_bfree == free - 2
for _ in range(5000): os.listdir("disk")
wait("1")
