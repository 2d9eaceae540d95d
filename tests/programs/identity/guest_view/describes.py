import glob
def describe(name):
    told = os.fstatvfs(os.open(name, os.O_RDONLY))
    return told.f_fsid, told.f_flag, told.f_blocks
def walk(): return [describe(name) for top in ("plain", "bound") for name in sorted(glob.glob(top + "/*"))]
at_home = walk()
wait("0")
assert walk() == at_home and len(set(at_home)) == 4
free = os.fstatvfs(folder := os.open("plain/1", os.O_RDONLY)).f_bfree
open("plain/1/file", "w").write("x" * 99999)
assert os.fstatvfs(folder).f_bfree < free
