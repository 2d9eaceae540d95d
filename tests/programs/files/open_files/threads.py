import threading
there, back, kept, errors = os.pipe(), os.pipe(), os.pipe(), os.dup(2)
def echo():
    while True: os.write(back[1], os.read(there[0], 1))
threading.Thread(target=echo, daemon=True).start()
for step in "123":
    os.dup2(kept[1], 2); os.write(2, b"before"); wait(step); os.write(2, b" after"); os.dup2(errors, 2)
    assert os.read(kept[0], 99) == b"before after"
    os.write(there[1], b"x"); assert os.read(back[0], 1) == b"x"
