"""Types into a shell on a pseudo-terminal of its own, as sshd does."""
import fcntl
import os
import pty
import re
import struct
import sys
import termios

from steps import wait

shell, master = pty.fork()
if shell == 0:
    os.execve("/bin/bash", ["bash", "--norc", "--noediting"], {"PS1": "", "PATH": "/usr/bin:/bin"})


def ask(keys: str, answer: str) -> bytes:
    os.write(master, keys.encode())
    seen = b""
    while not re.search(answer.encode(), seen):
        seen += os.read(master, 4096)
    return seen


name = re.findall(rb"/dev/pts/\d+", ask("tty; echo $((6 * 7))\n", "42\r"))[0].decode()
for step in range(int(sys.argv[1])):
    wait(step)
    fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("4H", 30 + step, 100, 0, 0))
    ask("stty size\n", f"{30 + step} 100")
    ask("echo name $(tty) $(readlink /proc/self/fd/0)\n", f"name {name} {name}\r")
    ask("sh -c 'echo $((8 * 9)); exec sleep 600'\n", "72")
    ask("\x03", r"\^C")
    ask("echo status $?\n", "status 130")
wait("end")
ask("echo $((9 * 9)) >/dev/tty\n", "81")
wait("opened")
os.close(master)
print(os.waitstatus_to_exitcode(os.wait()[1]))
