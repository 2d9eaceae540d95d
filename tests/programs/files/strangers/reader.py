import subprocess
def warm(fd): [os.pread(fd, 1, 0) for _ in range(3)]
def at_home(command):
    print(command + "; echo", flush=True); return input()
def new_file(name, is_own):
    if is_own:
        with open(name, "w") as file: file.write("old")
    # Before Linux 6.13, home leases no file in the tick of its last change.
    else: at_home(f"printf old >{name}; sleep 0.02")
    return os.open(name, os.O_RDONLY)
wait("0")
