import errno, os, sys
def tell(what, call):
    try: print(what, call())
    except OSError as error: print(what, errno.errorcode[error.errno])
fd = os.open(sys.argv[1], os.O_RDONLY | os.O_DIRECTORY)
def opened(name): return os.open(name, os.O_RDONLY, dir_fd=fd)
def described(stat): return (stat.st_ino, stat.st_mode, stat.st_nlink, stat.st_uid)
tell("itself", lambda: described(os.fstat(fd)))
tell("names", lambda: sorted(os.listdir(fd)))
up = ".."
for level in range(int(sys.argv[2])):
    tell(up, lambda: described(os.stat(up, dir_fd=fd)))
    tell(up + " names", lambda: sorted(os.listdir(opened(up))))
    up += "/.."
tell("beside", lambda: os.read(opened("../beside"), 99))
tell("mkdir", lambda: os.mkdir("../made", dir_fd=fd))
tell("rename", lambda: os.rename("../made", "../moved", src_dir_fd=fd, dst_dir_fd=fd))
tell("rmdir", lambda: os.rmdir("../moved", dir_fd=fd))
tell("access", lambda: os.access("../beside", os.R_OK, dir_fd=fd))
tell("link", lambda: os.link("../beside", "linked", src_dir_fd=fd, dst_dir_fd=fd))
tell("unlink", lambda: os.unlink("linked", dir_fd=fd))
os.fchdir(fd)
tell("cwd", os.getcwdb)
