import fcntl, os, subprocess as sub, sys, time
writer = """/usr/bin/python3 -Sc 'import fcntl, os, time
fcntl.lockf(1, fcntl.LOCK_EX); os.write(2, b"%d\\n" % os.getpid())
while os.write(1, b"."): time.sleep(0.0001)' >>log"""
for command in [writer + "; read x"] if sys.argv[1:] else 3 * ["exec " + writer, writer + "; read x"]:
    job = sub.Popen(["mosrun", "sh", "-c", command], stdin=sub.PIPE, stderr=sub.PIPE)
    pid = int(job.stderr.readline())
    sub.run(["migrate", str(job.pid), "node2"], stdout=sub.DEVNULL, check=True)
    time.sleep(0.3)
    with open("log", "a") as log, open("away", "w"):
        while not all(map(os.path.exists, sys.argv[1:])):
            time.sleep(0.02)
        os.kill(pid, 9)
        fcntl.lockf(log, fcntl.LOCK_EX)
        length = os.path.getsize("log")
        job.communicate()
        assert os.path.getsize("log") == length, command
