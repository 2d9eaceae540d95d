"""Is PID 1. In each round it takes an orphan, and outlives its own signals. It ends as `END` says, while a child lives."""

import ctypes
import os
import signal
import subprocess
import sys
import time

assert os.getpid() == 1
child = subprocess.Popen(["sleep", "1000"])
open("ready", "w").close()
step = 1
while not os.path.exists("stop"):
    if os.path.exists(f"ask.{step}"):
        orphan = int(subprocess.check_output(["sh", "-c", "(sleep 0.1; exit 7) >/dev/null & echo $!; kill -TERM 1"]))
        os.kill(1, signal.SIGKILL)
        print(os.getpid(), os.getppid(), os.waitstatus_to_exitcode(os.waitpid(orphan, 0)[1]), child.poll())
        open(f"done.{step}", "w").close()
        step += 1
    time.sleep(0.02)
if os.environ["END"] == "fault":
    ctypes.string_at(0)
time.sleep(1000 if os.environ["END"] == "never" else 0)
sys.exit(3)
