import signal
at_home("cd served; echo text >file; stat file . >/dev/null; cd ..; kill -STOP $(cat server)")
commands = ["cat served/file", "ls served", "stat served/file", "df served"] + [f"cat served/{n}" for n in range(12)]
waiting = [subprocess.Popen(command.split(), stdout=subprocess.DEVNULL) for command in commands]
time.sleep(2); os.mkdir("beside")
for child in waiting: child.terminate()
assert {child.wait() for child in waiting} <= {0, -signal.SIGTERM}
wait("1")
patient = subprocess.Popen(["sh", "-c", "trap : TERM; echo; read line <served/file; echo $line"], stdout=subprocess.PIPE)
patient.stdout.readline(); time.sleep(0.3); patient.terminate(); time.sleep(2.5); at_home("kill -CONT $(cat server)")
assert patient.stdout.read() == b"text\n"
