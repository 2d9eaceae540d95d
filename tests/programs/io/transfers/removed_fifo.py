import select
wait("0")
os.mkfifo("fifo")
if os.fork() == 0: os._exit(os.write(os.open("fifo", os.O_WRONLY), bytes(range(250)) * 4000) != 1000000)
reader = open("fifo", "rb")
select.select([reader], [], [])
os.unlink("fifo")
print(reader.read() == bytes(range(250)) * 4000, os.wait()[1])
wait("1")
