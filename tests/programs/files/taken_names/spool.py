import threading
wait("0")
for name in "new", "work", "done", "here", "there", "here/ball": os.mkdir(name)
for n in range(40): os.mkdir(f"new/{n}")
wait("made")
for n in range(10): os.rename(f"work/{n}", f"done/{n}")
def play():
    while True: os.rename("here/ball", "there/ball"); os.rename("there/ball", "here/ball")
threading.Thread(target=play, daemon=True).start()
for n in range(10, 40): os.listdir(f"work/{n}") if n % 2 else os.stat(f"work/{n}")
print(len(os.listdir("done")))
