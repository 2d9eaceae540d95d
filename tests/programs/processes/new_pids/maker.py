import subprocess, threading
nice = os.nice(5)
wait("0")
wait("busy")
threads = [threading.Thread(target=time.sleep, args=[600], daemon=True) for _ in range(60)]
for thread in threads: thread.start()
children = [subprocess.Popen(["sleep", "600"]) for _ in range(10)]
wait("made")
for task in [os.getpid()] + [one.native_id for one in threads] + [one.pid for one in children]:
    assert (os.sched_getscheduler(task), os.getpriority(os.PRIO_PROCESS, task)) == (os.SCHED_OTHER, nice)
for child in children: child.kill()
