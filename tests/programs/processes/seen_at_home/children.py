import subprocess
wait("0")
print(subprocess.run(["sleep", "1234"]).returncode)
unawaited = subprocess.Popen(["tail", "-f", "/dev/null"])
child = os.fork()
if child == 0:
    wait("born"); os.setpgid(0, 0)
    while os.nice(0) != 17: time.sleep(0.01)
    wait("changed"); os._exit(os.nice(0) + (os.getpgrp() == os.getpid()))
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), unawaited.wait())
