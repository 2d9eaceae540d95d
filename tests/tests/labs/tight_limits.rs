//! Moves a user's job that has as much as its limits allow, or has raised them away.

use crate::steps::{await_step, go_on, start, tour};

const JOB: &str = r#"
import mmap
from resource import *
def limit(what, soft): setrlimit(what, (soft, getrlimit(what)[1]))
def step(name):
    look = lambda: ([getrlimit(what) for what in range(16)], [os.fstat(fd).st_mode for fd in fds])
    before = look()
    os.mkdir(name)
    while not os.path.exists(name + ".on"): time.sleep(0.01)
    assert look() == before, name
fds = []
setrlimit(RLIMIT_NOFILE, (20, 1024)); limit(RLIMIT_AS, 1 << 30)
step("0")
limit(RLIMIT_NOFILE, 100); limit(RLIMIT_AS, 4 << 30)
large = mmap.mmap(-1, 2 << 30, mmap.MAP_PRIVATE, 0)
try:
    while True: fds.append(os.eventfd(1))
except OSError: pass
for name in "123": step(name)
# valgrind takes the highest numbers.
limit(RLIMIT_NOFILE, 1024)
fds += [os.dup2(fd, 1023 - at) for at, fd in enumerate(os.pipe())]
if os.fork() == 0: os._exit(os.read(1023, 1)[0])
for name in "45": step(name)
os.write(1022, b"*"); print(os.wait()[1] >> 8)
"#;

#[test]
fn a_job_at_its_limits_goes_out_and_comes_home() {
    let lab = still_lab!(3);
    lab.sh("node3", "prlimit --nofile=1024:1024 --pid $(pgrep -ox migd)").ok();
    let job = start(&lab, JOB);
    tour(&lab, &["node2", "node1", "node2", "node1", "node3 --stop", "node1"]);
    assert_eq!(job.end().ok(), "42\n");
}

/// The `configure` of many GNU programs makes such directories, of which `/proc` shows no path.
#[test]
fn files_below_the_longest_path_stay_open() {
    let lab = still_lab!(3);
    let job = start(
        &lab,
        r#"
import ctypes
libc = ctypes.CDLL(None)
wait("0")
for _ in range(30): os.mkdir("d" * 200); os.chdir("d" * 200)
folder, file = os.open(".", 0), os.open("file", os.O_CREAT | os.O_RDWR)
server = socket.socket(socket.AF_UNIX); server.bind("socket"); server.listen()
watcher = libc.inotify_init1(os.O_NONBLOCK); libc.inotify_add_watch(watcher, b"file", 2)
os.chdir("/")
for name in "123": wait(name)
os.fchdir(folder); os.write(file, b"kept"); socket.socket(socket.AF_UNIX).connect("socket")
print(open("file").read(), len(os.read(watcher, 99)))
"#,
    );
    tour(&lab, &["node2", "node3", "node1"]);
    await_step(&lab, "3");
    let said = lab.sh("node1", "migrate job:away node2").stderr;
    assert!(said.contains("File name too long"), "{said}");
    go_on(&lab, "3");
    assert_eq!(job.end().ok(), "kept 16\n");
}

#[test]
fn a_family_may_have_more_descriptors_than_its_host_and_full_pipes() {
    let lab = still_lab!(3);
    lab.sh("node2", "prlimit --nofile=1024:1024 --pid $(pgrep -ox migd)").ok();
    let job = start(
        &lab,
        r#"
import fcntl
wait("0")
files = [os.open(f"file{n}", os.O_CREAT | os.O_WRONLY) for n in range(150)]
gate = os.pipe()
for _ in range(8):
    if os.fork() == 0: os.read(gate[0], 1); [os.write(fd, b"x") for fd in files]; os._exit(0)
pipes = [os.pipe() for _ in range(18)]
for _, end in pipes: os.write(end, bytes(fcntl.fcntl(end, fcntl.F_SETPIPE_SZ, 1 << 20)))
wait("1"); wait("2")
for _ in range(8): os.write(gate[1], b"x"); os.wait()
print({os.fstat(fd).st_size for fd in files}, {len(os.read(end, 2 << 20)) >> 20 for end, _ in pipes})
"#,
    );
    tour(&lab, &["node2", "node3", "node1"]);
    assert_eq!(job.end().ok(), "{8} {1}\n");
}
