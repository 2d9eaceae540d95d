"""Tries what rights decide about, in the folder that tests/tests/labs/identity/rights.rs lays out, and prints each result."""
import ctypes, errno, os, socket, subprocess

libc = ctypes.CDLL(None, use_errno=True)
mine = f'open/{os.getpid()}'


def read(path):
    with open(path, 'rb') as file:
        return len(file.read(1))


def opens(path, flags):
    os.close(os.open(path, flags))


def watch(path):
    if libc.inotify_add_watch(libc.inotify_init(), path.encode(), 4) < 0:
        raise OSError(ctypes.get_errno(), '')


def bind(family, address):
    with socket.socket(family) as made:
        made.bind(address)


def tries(*calls, **names):
    for call in calls:
        try:
            result = eval(call, globals(), names)
        except OSError as error:
            result = errno.errorcode[error.errno]
        print(call, *names.values(), result)


# The second turn meets what the host remembers.
for turn in range(2):
    for name in 'root', 'group77', 'group78', 'user1234', 'user1235':
        tries("read(name + '.file')", "read(name + '/public')", "os.stat(name + '/public').st_size", "os.listdir(name)",
              "os.stat(name + '/missing')", "os.access(name + '.file', os.R_OK, effective_ids=True)", "watch(name)", name=name)
for name in 'root', 'group77', 'user1234':
    tries("opens(name + '.file', os.O_WRONLY)", "os.utime(name + '.file', (1, 1))", "os.chmod(name, 0o770)",
          "os.mkdir(name + '/new')", "os.rmdir(name + '/new')", "bind(socket.AF_UNIX, name + '/new')", "os.unlink(name + '/new')",
          "os.link(name + '.file', mine)", "os.unlink(mine)", name=name)
tries("opens(mine, os.O_CREAT)", "os.chown(mine, -1, 77)", "os.chown(mine, -1, 78)", "os.chown(mine, 99, -1)", "os.unlink(mine)",
      "os.listxattr('marked')", "bind(socket.AF_INET, ('127.0.0.1', 81))",
      "opens('proc/sys/kernel/domainname', os.O_WRONLY)", "read('proc/1/maps')",
      "opens('marked', os.O_NOATIME)", "read('unreadable')", "subprocess.call('noexec/true')", "opens('noexec/new', os.O_CREAT)")
