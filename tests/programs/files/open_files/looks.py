import itertools
at_home("mkdir from to; cd from; seq 20 | xargs touch; seq -f %g.d 20 | xargs mkdir; cd ..")
files, folders = itertools.count(1), itertools.count(1)
def shown(found): return f"{found.st_dev}:{found.st_ino}:{found.st_nlink}:{found.st_ctime_ns}"
def right(name): return at_home("stat --printf %d:%i:%h:%.9Z " + name).replace(".", "")
def linked(): name = next(files); os.link(f"from/{name}", f"to/{name}"); return f"to/{name}"
def opened(): name = f"from/{next(folders)}.d"; return name, os.open(name, os.O_RDONLY)
for _ in range(5):
    name = linked(); assert shown(os.stat(name)) == right(name)
    name = linked(); at_home(f"rm {name}; touch {name}"); assert shown(os.stat(name)) == right(name)
    name, folder = opened(); assert shown(os.fstat(folder)) == right(name)
    name, folder = opened(); at_home(f"mkdir {name}/new"); assert shown(os.fstat(folder)) == right(name)
