rings = [Ring().with_worker().work(300)]
for step in range(4):
    wait(str(step))
    for ring in rings: ring.end_watch(); ring.work(200)
    rings.append(Ring(WITHOUT_ARRAY).work(step))
    if step == 0 and os.fork() == 0: wait("child"); os._exit(0)
wait("4")
reader = Ring(); reader.prepare(READ, os.open("job.py", os.O_RDONLY), 1, b"......", 6)
print(reader.result(), reader.data.value)
wait("read"); os.wait()
