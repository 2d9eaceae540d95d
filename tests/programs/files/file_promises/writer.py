import errno, os, time
while not os.path.exists("/srv/go"):
    time.sleep(0.01)
log, length = os.open("log", os.O_WRONLY | os.O_CREAT), 0
try:
    for number in range(10**9):
        record = b"%8d" % number * (1 << number % 18)
        while record:
            written = os.write(log, record)
            length, record = length + written, record[written:]
        if number % 50 == 0:
            os.fsync(log)
            print(length, flush=True)
except OSError as error:
    print(errno.errorcode[error.errno], length)
