//! Tests what scripts, builds and pools do on their host without coming home: files mapped shared, pipes, inotify.

use crate::steps::{expect_at, go_on, start, tour};
use systest::lab::wait_for;

/// Semaphores and shared memory are files in `/dev/shm`, with and without a name. A manager has a Unix socket.
const POOLS: &str = r#"
import multiprocessing, sqlite3
from multiprocessing.shared_memory import SharedMemory
def count(job):
    name, numbers, lock = job; memory = SharedMemory(name)
    with lock: memory.buf[0] += 1; numbers.append(memory.buf[0])
if __name__ == "__main__":
    wait("0")
    memory, manager = SharedMemory(create=True, size=5000), multiprocessing.Manager()
    pools = [multiprocessing.get_context(way).Pool(2) for way in ("fork", "spawn", "forkserver")]
    numbers, lock = manager.list(), manager.Lock()
    base = sqlite3.connect("base"); base.executescript("pragma journal_mode=wal; create table t (n)")
    for step in range(1, 6):
        for pool in pools: pool.map(count, [(memory.name, numbers, lock)] * 4)
        base.execute("insert into t values (?)", (step,)); base.commit()
        if step < 5: wait(str(step))
    print(list(numbers) == list(range(1, 61)), memory.buf[0], *base.execute("select sum(n) from t").fetchone())
    memory.unlink()
"#;

#[test]
fn pools_managers_and_databases_begin_away_and_go_along() {
    require_linux!(6, 7, "new shared mappings away");
    let lab = still_lab!(3);
    let running = start(&lab, POOLS);
    tour(&lab, &["node2", "node3", "node1", "node2", "node1"]);
    assert_eq!(running.end().ok(), "True 60 15\n");
}

const MAPS: &str = r#"
import mmap
def mapped(name):
    with open(name, "a+b") as file: file.truncate(4096)
    with open(name, "r+b") as file: return mmap.mmap(file.fileno(), 4096)
wait("0")
memory = mapped("counter"); mapped("past").close()
for step in "made", "brought": memory[0] += 1; wait(step); wait(step + "-changed"); print(memory[0])
wait("again"); theirs = mapped("theirs"); wait("shares")
"#;

#[test]
fn a_second_writer_of_a_mapped_file_brings_the_job_home_first() {
    require_linux!(6, 7, "new shared mappings away");
    let lab = still_lab!(3);
    let running = start(&lab, MAPS);
    tour(&lab, &["node2"]);
    let add = r#"import mmap; file = open("/srv/jobs/counter", "r+b"); mmap.mmap(file.fileno(), 1)[0] += 10"#;
    for step in ["made", "brought"] {
        expect_at(&lab, step, "node2");
        lab.sh("node1", "cd /srv/jobs && cat counter >/dev/null && echo >> past").ok();
        expect_at(&lab, step, "node2");
        lab.sh("node1", &format!("python3 -c '{add}'")).ok();
        go_on(&lab, step);
        expect_at(&lab, &format!("{step}-changed"), "node1");
        lab.migrate("away", "node2");
        go_on(&lab, &format!("{step}-changed"));
    }
    // Here the other writer is the first.
    lab.sh(
        "node1",
        "cd /srv/jobs; umask 0; exec 3>theirs; touch again.on; until [ -e shares ]; do sleep 0.1; done",
    )
    .ok();
    expect_at(&lab, "shares", "node1");
    go_on(&lab, "shares");
    assert_eq!(running.end().ok(), "11\n22\n");
}

const PIPES: &str = r#"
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
"#;

#[test]
fn pipes_seals_watchers_and_terminals_are_made_away() {
    require_linux!(6, 7, "new shared mappings away");
    let lab = still_lab!(3);
    let running = start(&lab, PIPES);
    tour(&lab, &["node2", "node3", "node1", "node2"]);
    assert_eq!(running.end().ok(), "[131072, 131072] b'spliced'\n7 4 away home False\nb'terminal'\n");
}

/// Each file is locked, and then used in a way for which the home-coming needs one more descriptor of it.
const LOCKED: &str = r#"
import fcntl, mmap
def opened(name): fd = os.open(name, os.O_RDWR | os.O_CREAT); os.truncate(fd, 4096); return fd
def locked(name): fd = opened(name); fcntl.lockf(fd, fcntl.LOCK_EX, 1); return fd
early, inherited, gap = locked("early"), opened("reopened"), opened("gap")
wait("0")
maps = [mmap.mmap(early, 0), mmap.mmap(locked("shared"), 0), mmap.mmap(locked("private"), 0, mmap.MAP_PRIVATE)]
for memory in maps: memory[0] = 1
os.dup2(locked("copied"), 77)
locked("twice"); fcntl.lockf(os.dup2(opened("twice"), 88), fcntl.LOCK_EX, 1, 1)
os.close(gap)
if os.fork() == 0:
    again = opened("reopened"); os.close(inherited); fcntl.lockf(again, fcntl.LOCK_EX)
    wait("locked")
    os._exit(0)
os.wait()
"#;

#[test]
fn posix_locks_are_not_let_go_for_a_moment_on_any_way() {
    require_linux!(6, 7, "new shared mappings away");
    let lab = still_lab!(3);
    let running = start(&lab, LOCKED);
    tour(&lab, &["node2"]);
    expect_at(&lab, "locked", "node2");
    let wait = |name: &str| {
        let take = format!("import fcntl, os; fcntl.lockf(os.open('{name}', os.O_RDWR), fcntl.LOCK_EX, 1)");
        let mut waiter =
            lab.start("node1", &format!("cd /srv/jobs; python3 -c \"{take}\" && ls {name} locked.on"));
        let is_queued = format!("grep -e \"->.*:$(stat -c %i /srv/jobs/{name}) \" /proc/locks");
        wait_for(name, || (lab.sh("node1", &is_queued).status == 0 || !waiter.runs()).then_some(()));
        waiter
    };
    let mut waiters = Vec::from(["private", "copied", "twice", "reopened"].map(wait));
    for node in ["node3", "home"] {
        lab.migrate("away", node);
    }
    // Opening these would have brought the job home.
    waiters.extend(["early", "shared"].map(wait));
    go_on(&lab, "locked");
    running.end().ok();
    for waiter in waiters {
        waiter.end().ok();
    }
}

/// glibc 2.41 keeps random numbers in memory that may be dropped (Linux 6.11), and spawns with
/// `CLONE_CLEAR_SIGHAND`.
const NEW_LIBRARY: &str = r#"
import ctypes, struct
libc = ctypes.PyDLL(None); libc.mmap.restype = ctypes.c_long
if (state := libc.mmap(0, 4096, 3, 0x28, -1, 0)) > 0: ctypes.memset(state, 1, 9)
filled = os.urandom(32 << 20)
wait("0")
if libc.syscall(435, struct.pack("8Q", 1 << 32, 0, 0, 0, 17, 0, 0, 0), 64) == 0: os._exit(0)
os.wait(); wait("spawned")
"#;

#[test]
fn a_new_c_library_neither_brings_a_job_home_nor_costs_its_retained_memory() {
    let lab = still_lab!(3);
    let running = start(&lab, NEW_LIBRARY);
    tour(&lab, &["node2"]);
    expect_at(&lab, "spawned", "node2");
    assert!(lab.migrate_bytes("away", "home") < 16 << 20);
    go_on(&lab, "spawned");
    running.end().ok();
}

/// Copies a file as the `cat` of GNU coreutils 9.11 does, to a reader at home.
const SPLICES: &str = r#"
import ctypes, syslog
os.system("seq 999999 > in"); os.mkfifo("out"); has_log = os.path.lexists("/dev/log"); wait("0")
source, target, (reader, writer) = os.open("in", os.O_RDONLY), os.open("out", os.O_WRONLY), os.pipe()
while left := os.splice(source, writer, 1 << 19):
    while left: left -= os.splice(reader, target, left)
os.close(target); assert ctypes.CDLL(None).syncfs(source) == 0
if not has_log: syslog.syslog("to nobody")
wait("copied")
"#;

#[test]
fn a_guest_splices_to_a_pipe_at_home_and_syncs_its_disk() {
    let lab = still_lab!(3);
    let running = start(&lab, SPLICES);
    tour(&lab, &["node2"]);
    let slowly = "head -c 99999; touch full; until [ -e full.on ]; do sleep 0.1; done; cat";
    let reader = lab.start("node1", &format!("cd /srv/jobs; ({slowly}) < out | cmp - in"));
    expect_at(&lab, "full", "node2");
    for node in ["node3", "node2"] {
        lab.migrate("away", node);
    }
    go_on(&lab, "full");
    reader.end().ok();
    expect_at(&lab, "copied", "node2");
    go_on(&lab, "copied");
    running.end().ok();
}

/// The `cat` of BusyBox tries sendfile(2) on any input, and takes 0 for its end.
const COPIES: &str = r#"
os.mkfifo("fifo"); fifo = os.open("fifo", os.O_RDWR); os.write(fifo, b"input")
def tried(call, *args):
    try: return call(*args)
    except OSError as error: return error.strerror
def results():
    file, copy = os.open("job.py", os.O_RDONLY), os.open("copy", os.O_WRONLY | os.O_CREAT)
    tried(os.posix_fadvise, os.open("fifo", os.O_RDONLY), 0, 9999, os.POSIX_FADV_WILLNEED); os.fstat(fifo)
    with open("/proc/mounts") as mounts: yield tried(os.copy_file_range, mounts.fileno(), copy, 9)
    for source, target in (fifo, copy), (fifo, os.pipe()[1]), (file, fifo), (file, copy):
        yield tried(os.copy_file_range, source, target, 9), [tried(os.sendfile, target, source, at, 9) for at in (None, 0)]
wanted = list(results()); wait("0"); got = list(results()); wait("1")
assert got == wanted and os.read(fifo, 5) == b"input", (got, wanted)
assert tried(os.sendfile, fifo, os.open("/proc/mounts", os.O_RDONLY), None, 9) != 0
"#;

#[test]
fn a_pipe_at_home_is_not_copied_like_an_empty_file() {
    let lab = still_lab!(3);
    let running = start(&lab, COPIES);
    tour(&lab, &["node2", "node3"]);
    running.end().ok();
}
