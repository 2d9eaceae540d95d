# Starts children side by side, and reads what they write.
import hashlib, subprocess

for round in range(6):
    shells = [subprocess.Popen(["sh", "-c", f"seq {n * 2000} | md5sum"], stdout=subprocess.PIPE) for n in range(6)]
    print([shell.communicate()[0][:8] for shell in shells])
    last = subprocess.run(["sh", "-c", f"seq {round * 1000 + 5} | tail -n 3"], capture_output=True).stdout
    print(hashlib.sha256(last).hexdigest())
