there = queue(b"/etc", NEW); wait("0"); back = queue(b"/back", NEW); libc.mq_unlink(b"/back")
if os.fork() == 0:
    while text := receive(there)[0]: assert send(back, text) == 0
    os._exit(0)
count = 0
for step in "1234":
    open(step, "w").close()
    while not os.path.exists(step + ".on"):
        count += 1; assert (send(there, b"%d" % count), receive(back)) == (0, (b"%d" % count, 0)); time.sleep(0.01)
print(send(there, b""), os.wait()[1], libc.mq_unlink(b"/etc"))
