import os, pty, subprocess, termios, time
def terminal():
    pid, master = pty.fork()
    if pid == 0: os.execvp("bash", ["bash", "--norc", "-i"])
    return master
def types(keys, name):
    os.write(master, keys.encode())
    while not (os.path.exists(name) and os.path.getsize(name)): time.sleep(0.02)
    return open(name).read().strip()
master = terminal()
types("echo up >up; bash --norc -i\n", "up")
pid = types("kept=42; echo $$ >pid\n", "pid")
types("python3 -c 'import tty, os; tty.setcbreak(0); print(1, file=open(\"raw\", \"w\")); os.write(1, os.read(0, 1))' >key\n", "raw")
subprocess.run(["migckpt", "dump", pid, "--tree", "--to", "image"], stdout=2, check=True)
master = terminal()
os.write(master, b"migckpt restore image; echo $? >status\n")
while not os.path.exists("image/restored") or termios.tcgetattr(master)[3] & termios.ECHO: time.sleep(0.02)
print(types("q", "key"), types("echo $kept >kept\n", "kept"), types("exit 3\n", "status"))
