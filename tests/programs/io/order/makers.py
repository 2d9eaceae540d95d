for n in range(3000): os.makedirs(f"in/{n}/below")
wait("0")
def work(own):
    while not os.path.exists("end.on"):
        folder = f"in/{int(time.time() * 50) % 3000}"
        os.stat(f"{folder}/below"); open(f"{folder}/{own}", "w").close(); os.unlink(f"{folder}/{own}")
    os._exit(0)
for own in range(6): os.fork() or work(own)
open("working", "w").close()
assert [os.wait()[1] for _ in range(6)] == [0] * 6
