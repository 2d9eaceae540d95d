os.makedirs("a/s"); os.mkdir("b"); asked, done = os.pipe(), os.pipe()
if not (child := os.fork()):
    os.close(asked[1]); print(os.getpid(), file=open("pids", "w"), flush=True)
    while at := os.read(asked[0], 1).decode():
        os.rename(at + "/s", "spare"); os.rename("spare", at + "/s"); os.write(done[1], b".")
    os._exit(0)
os.close(done[1]); at, other = "ab"
while not os.path.exists("end.on"):
    os.rename(at + "/s", other + "/s"); at, other = other, at
    os.write(asked[1], at.encode()); assert os.read(done[0], 1)
os.close(asked[1]); assert not os.wait()[1]
