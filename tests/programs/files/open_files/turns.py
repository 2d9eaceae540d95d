import random; random.seed(1)
both, appender, reader = (os.open("file", os.O_CREAT | how) for how in (os.O_RDWR, os.O_WRONLY | os.O_APPEND, os.O_RDONLY))
model = bytearray(b"." * 20000); os.write(both, model)
def change(how):
    text, at = str(random.random()), random.randrange(len(model)); new = text.encode()
    if how == 0: os.pwrite(both, new, at)
    if how == 1: at_home(f"printf {text} | dd of=file oflag=seek_bytes seek={at} conv=notrunc status=none")
    if how == 2: os.write(appender, new)
    if how == 3: at_home(f"printf {text} >>file")
    if how == 4: os.ftruncate(both, len(model) - 9)
    if how == 5: at_home("truncate -s -9 file")
    if how < 2: model[at:at + len(new)] = new
    elif how < 4: model.extend(new)
    else: del model[-9:]
for step in "1234":
    wait(step)
    for turn in range(400):
        change(random.choice([0, 2] * 10 + [1, 3, 4, 5]))
        assert os.pread(random.choice([both, reader]), 1 << 20, 0) == model, (step, turn)
        assert turn % 7 or os.lseek(appender, 0, os.SEEK_END) == len(model), (step, turn)
