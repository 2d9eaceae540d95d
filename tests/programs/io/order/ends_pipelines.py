import os, signal, subprocess as sub, time
for number in 3 * [signal.SIGTERM, signal.SIGTERM, signal.SIGKILL]:
    first = sub.Popen(["sleep", "999"], stdout=sub.PIPE, preexec_fn=os.setpgrp)
    second = sub.Popen(["mosrun", "sh", "-c", "echo; read line; : >complete"], stdin=first.stdout, stdout=sub.PIPE,
                       preexec_fn=lambda: os.setpgid(0, first.pid))
    second.stdout.readline()
    sub.run(["migrate", str(second.pid), "node2"], stdout=sub.DEVNULL, check=True)
    time.sleep(0.1)
    os.killpg(first.pid, number)
    assert (first.wait(), second.wait(), os.path.exists("complete")) == (-number, -number, False), number
