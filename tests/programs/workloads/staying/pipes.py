import ctypes, fcntl, mmap, subprocess
libc = ctypes.CDLL(None); old = os.pipe(); os.write(old[1], b"home"); os.mkdir("watched")
reader = subprocess.Popen(["sleep", "1000"], stdin=old[0])
wait("0")
new, other = os.pipe(), os.pipe()
assert os.readlink(f"/proc/self/fd/{old[0]}").startswith("pipe:"), "it has come along"
with open(f"/dev/fd/{old[1]}", "wb") as again: again.write(b"away")
assert os.read(old[0], 9) == b"homeaway"
for pipe in old, new: fcntl.fcntl(pipe[1], fcntl.F_SETPIPE_SZ, 1 << 17)
os.write(new[1], b"spliced"); os.splice(new[0], other[1], 7)
sealed = os.memfd_create("sealed", os.MFD_ALLOW_SEALING); os.truncate(sealed, 4096)
memory = mmap.mmap(sealed, 4096); memory[0] = 7; fcntl.fcntl(sealed, fcntl.F_ADD_SEALS, fcntl.F_SEAL_GROW)
watcher = libc.inotify_init1(os.O_CLOEXEC); libc.inotify_add_watch(watcher, b"watched", 0x100)
def made(name): os.mkdir("watched/" + name); return os.read(watcher, 99)[16:].strip(b"\0").decode()
first, key = made("away"), libc.pkey_alloc(0, 0)
subprocess.run("echo 'int main() { return 0; }' | gcc $([ -e /bin/ld.gold ] && echo -fuse-ld=gold) -xc - && ./a.out", shell=True, check=True)
wait("1"); wait("2")
print([fcntl.fcntl(pipe[0], fcntl.F_GETPIPE_SZ) for pipe in (old, new)], os.read(other[0], 9))
print(memory[0], fcntl.fcntl(sealed, fcntl.F_GET_SEALS), first, made("home"), os.get_inheritable(watcher))
assert key < 0 or libc.pkey_free(key) == 0
wait("3")
master, slave = os.openpty(); os.write(slave, b"terminal"); print(os.read(master, 9)); reader.kill()
