//! Files and pipes that a job keeps open for long: no answer about them is out of date.

use crate::strangers::run;

#[test]
fn scratch_files_are_read_back_with_each_change() {
    require_labs!();
    const SCRATCH: &str = r#"
import tempfile
files = [tempfile.TemporaryFile(dir=".", buffering=0), open("named", "w+b", 0), open("removed", "w+b", 0)]
os.unlink("removed"); data = os.urandom(2 << 20)
for file in files: file.write(data)
assert [os.fstat(file.fileno()).st_nlink for file in files] == [0, 1, 0] and not os.path.exists("removed")
assert all(os.pread(file.fileno(), 3 << 20, 0) == data for file in files)
at_home("printf new 1<>$(find /proc/[0-9]*/fd -lname '/srv/jobs/removed*' -print -quit 2>/dev/null)")
assert os.pread(files[2].fileno(), 3, 0) == b"new"
"#;
    run(SCRATCH, &["node2"]);
}

#[test]
fn a_file_has_its_own_and_strangers_changes_through_moves() {
    require_labs!();
    const TURNS: &str = r#"
import random; random.seed(1)
both, appender, reader = (os.open("file", os.O_CREAT | how) for how in (os.O_RDWR, os.O_WRONLY | os.O_APPEND, os.O_RDONLY))
model = bytearray(b"." * 20000); os.write(both, model)
def change(how):
    text, at = str(random.random()), random.randrange(len(model)); new = text.encode()
    if how == 0: os.pwrite(both, new, at)
    if how == 1: at_home(f"printf {text} | dd of=file oflag=seek_bytes seek={at} conv=notrunc status=none")
    if how == 2: os.write(appender, new)
    if how == 3: at_home(f"printf {text} >>file")
    if how == 4: os.ftruncate(both, len(model) - 9)
    if how == 5: at_home("truncate -s -9 file")
    if how < 2: model[at:at + len(new)] = new
    elif how < 4: model.extend(new)
    else: del model[-9:]
for step in "1234":
    wait(step)
    for turn in range(400):
        change(random.choice([0, 2] * 10 + [1, 3, 4, 5]))
        assert os.pread(random.choice([both, reader]), 1 << 20, 0) == model, (step, turn)
        assert turn % 7 or os.lseek(appender, 0, os.SEEK_END) == len(model), (step, turn)
"#;
    run(TURNS, &["node2", "node3", "node1", "node2", "node1"]);
}

#[test]
fn a_strangers_write_through_memory_shows_at_once() {
    require_labs!();
    const MAPS: &str = r#"
with open("maps.py", "w") as file: file.write("""
import mmap, os
memory = mmap.mmap(os.open("file", os.O_RDWR), 0); open("turn", "w").close(); open("next").read(); memory[:] = b"new"
""")
fd = os.open("file", os.O_RDWR | os.O_CREAT); os.write(fd, b"old"); warm(fd)
at_home("mkfifo turn next; /usr/bin/python3 maps.py & cat turn")
warm(fd); at_home(": >next; wait")
assert os.pread(fd, 3, 0) == b"new"
"#;
    run(MAPS, &["node2"]);
}

#[test]
fn a_poll_of_an_idle_pipe_misses_nothing() {
    require_labs!();
    const POLLS: &str = r#"
import select, signal
at_home("mkfifo pipe; exec 5<>pipe"); fd = os.open("pipe", os.O_RDWR)
def ready(patience=0): return select.select([0, fd], [], [], patience)[0]
def expect(wanted):
    for _ in range(5): assert ready() == wanted
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
for turn in range(200):
    expect([]); at_home("echo >&5"); expect([fd]); at_home("read line <&5")
    expect([]); os.write(fd, b"x"); expect([fd]); os.read(fd, 1)
    print(f"sleep 0.00{turn % 5}; echo >&5", flush=True)
    for _ in range(turn % 9): ready()
    assert ready(None) == [fd]; os.read(fd, 1)
    print(f"echo >&5; kill -USR1 {os.getpid()}", flush=True)
    while not signal.sigtimedwait([signal.SIGUSR1], 0): ready()
    expect([fd]); os.read(fd, 1)
"#;
    run(POLLS, &["node2"]);
}

#[test]
fn a_pipe_between_threads_goes_along_with_its_bytes() {
    require_labs!();
    const THREADS: &str = r#"
import threading
there, back, kept, errors = os.pipe(), os.pipe(), os.pipe(), os.dup(2)
def echo():
    while True: os.write(back[1], os.read(there[0], 1))
threading.Thread(target=echo, daemon=True).start()
for step in "123":
    os.dup2(kept[1], 2); os.write(2, b"before"); wait(step); os.write(2, b" after"); os.dup2(errors, 2)
    assert os.read(kept[0], 99) == b"before after"
    os.write(there[1], b"x"); assert os.read(back[0], 1) == b"x"
"#;
    run(THREADS, &["node1", "node2", "node3", "node1"]);
}

/// git looks at each object that it has linked, and rm at each folder that it has opened.
#[test]
fn a_new_link_and_an_opened_folder_have_homes_attributes() {
    require_labs!();
    const LOOKS: &str = r#"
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
"#;
    run(LOOKS, &["node2"]);
}
