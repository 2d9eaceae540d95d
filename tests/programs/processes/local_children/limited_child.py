import subprocess, sys
child = subprocess.Popen([sys.executable, '-c', '''
import os, resource, time
resource.setrlimit(resource.RLIMIT_CORE, (1234, 5678))
r, w = os.pipe()
os.write(w, b"in the pipe")
open("/srv/jobs/stands", "w").close()
while not os.path.exists("/srv/jobs/moved"): time.sleep(0.02)
print(resource.getrlimit(resource.RLIMIT_CORE), os.getpgrp() == os.getpid(), os.getsid(0) == os.getpid(), os.read(r, 100),
      os.readlink("/proc/self/exe") == os.path.realpath("/usr/bin/python3"), flush=True)
'''], start_new_session=True)
sys.exit(child.wait())
