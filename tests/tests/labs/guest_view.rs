//! Tests what a program sees of itself and of its files: it must be the same on every node, and during moves.

use crate::steps;
use std::fs;
use systest::lab::{Lab, Running, wait_for};

/// Looks at files in many ways until `/srv/end` is there, and prints each difference.
const STATS: &str = r#"
import os
os.mkdir("/srv/files"); os.chdir("/srv/files")
open("file", "w").write("x" * 1000)
os.makedirs("folder/inner"); os.symlink("file", "link"); os.mkfifo("fifo")
file, folder, (pipe, _) = os.open("file", os.O_RDONLY), os.open("folder", os.O_RDONLY), os.pipe()
looks = {
    "a path": lambda: os.stat("file"), "a link": lambda: os.lstat("link"), "what a link leads to": lambda: os.stat("link"),
    "a descriptor": lambda: os.fstat(file), "a folder": lambda: os.stat("folder"), "in a folder": lambda: os.stat("inner", dir_fd=folder),
    "through /proc": lambda: os.stat("/proc/self/fd/%d" % file), "through /dev": lambda: os.stat("/dev/fd/%d" % file),
    "a FIFO": lambda: os.stat("fifo"), "a pipe": lambda: os.fstat(pipe), "standard input": lambda: os.fstat(0),
    "the working directory": lambda: os.stat("."), "the root": lambda: os.stat("/"), "itself": lambda: os.stat("/proc/self/exe"),
    "another file system": lambda: os.stat("/dev/shm"),
}
fields = ["st_" + name for name in "dev ino mode nlink uid gid size mtime_ns ctime_ns blksize blocks rdev".split()]
def look():
    seen = {(name, field): getattr(one, field) for name, one in ((name, look()) for name, look in looks.items()) for field in fields}
    for entry in os.scandir("."):
        if entry.name in ("file", "folder", "link", "fifo"):
            seen[entry.name, "entry"] = entry.inode(), entry.is_file(), entry.is_dir(), entry.is_symlink()
    return seen
first, rounds = look(), 0
while not os.path.exists("/srv/end"):
    for what, value in look().items():
        if value != first[what]:
            print(what, first[what], value, flush=True)
            first[what] = value
    rounds += 1
print("rounds" if rounds > 9 else "too few rounds")
"#;

fn start(lab: &Lab, job: &str, script: &str) -> Running {
    lab.put(&format!("{job}.py"), script);
    let running = lab.start(
        "node1",
        &format!("mkfifo /srv/{job}.in; mosrun -J {job} python3 /srv/{job}.py <>/srv/{job}.in"),
    );
    lab.await_job("node1", job);
    running
}

fn to_and_fro(lab: &Lab, job: &str) {
    for (n, place) in ["node2", "home", "node2", "node3", "home"].into_iter().enumerate() {
        lab.migrate(job, place);
        std::thread::sleep(std::time::Duration::from_millis(300));
        // A job's script may write its status there, once it has ended.
        let status = fs::read_to_string(lab.srv("node1", "status")).unwrap_or_default();
        assert_eq!(status, "", "after move {n}");
    }
}

#[test]
fn a_file_is_the_same_file_wherever_one_looks() {
    let lab = lab!(3);
    let running = start(&lab, "stats", STATS);
    wait_for("its files", || lab.srv("node1", "files/fifo").symlink_metadata().ok());
    to_and_fro(&lab, "stats");
    lab.migrate("stats", "node2");
    lab.put("end", b"");
    assert_eq!(running.end().ok(), "rounds\n");
}

const OPENS: &str = r#"
import os
look = lambda: (os.listdir("/usr/share"), open("/etc/passwd").read())
first = look()
while not os.path.exists("/srv/end"): assert look() == first
"#;

/// A host keeps files open for a second after their close, and home closes them all when the job comes home.
#[test]
fn files_open_again_after_a_quick_return_to_the_same_host() {
    let lab = still_lab!(3);
    let running = start(&lab, "opens", OPENS);
    let to_and_fro = "migrate job:opens node2; sleep 0.1; migrate job:opens home";
    let moved = lab.sh("node1", &format!("set -e; for i in $(seq 10); do {to_and_fro}; done"));
    lab.put("end", b"");
    running.end().ok();
    moved.ok();
}

/// Stops a program that has just begun, moves it, lets it go on, and waits for its end. If the program has ended before
/// it could be stopped, all is done again: `prepare` makes everything as it was.
const MOVE_AT_WORK: &str = r#"
cd /srv && set -e
work() {
    while :; do
        prepare; mosrun -J $1 "$@" & p=$!
        until [ "$(cat /proc/$p/comm || echo $1)" = $1 ]; do :; done 2>/dev/null
        if kill -STOP $p 2>/dev/null; then
            until grep -q '^State:.[TZ]' /proc/$p/status; do :; done
            # libselinux reads /proc/filesystems at the start, which keeps a program at home for that moment.
            if grep -q '^State:.T' /proc/$p/status && ! ls -l /proc/$p/fd | grep -q ' /proc/'; then break; fi
            kill -CONT $p 2>/dev/null || :
        fi
        wait $p
    done
    migrate job:$1 node2 >/dev/null; kill -CONT $p; wait $p
}
"#;

/// These programs remember a file by its device and inode number, and look again after a move.
#[test]
fn programs_know_their_files_again() {
    let lab = lab!(2);
    let sh = |script: &str| lab.sh("node1", &format!("{MOVE_AT_WORK}{script}")).ok();
    sh(
        "head -c 3000000 /dev/urandom | base64 >f; cp f kept; mkdir d; for i in $(seq 1500); do echo $i >d/$i; done; ln d/1 d/hard",
    );
    sh("prepare() { rm -f f.xz; cp kept f; }; work xz -1 f; [ ! -e f ]; xz -dc f.xz | cmp - kept");
    sh("prepare() { rm -rf copy; }; work cp -a d copy; diff -r d copy; [ copy/1 -ef copy/hard ]");
    sh(
        "prepare() { :; }; work tar cf d.tar d; mkdir t; tar xf d.tar -C t; diff -r d t/d; [ t/d/1 -ef t/d/hard ]",
    );
    sh("echo one >log");
    let tail = lab.start("node1", "cd /srv; mosrun -J tail tail ---disable-inotify -s 0.1 -F log");
    let pid = lab.await_job("node1", "tail");
    lab.migrate("tail", "node2");
    sh("sleep 1; echo two >>log; sleep 1");
    sh(&format!("kill {pid}"));
    let tail = tail.end();
    assert_eq!(tail.stdout, "one\ntwo\n", "{}", tail.stderr);
    assert!(!tail.stderr.contains("log"), "{}", tail.stderr);
}

/// A timer whose handler restarts no call, and calls that cannot fail.
const IDENTITY: &str = r#"
import os, signal
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
def ask(): return os.getppid(), os.getpgrp(), os.getpgid(0), os.getsid(0), os.getpgid(os.getpid()), os.path.exists("/srv")
known, rounds = ask(), 0
while not os.path.exists("/srv/end"):
    now, rounds = ask(), rounds + 1
    if now != known:
        print(known, now, flush=True)
        known = now
def fork():
    # A signal that comes while the call waits for the way home can still end it.
    while True:
        try: return os.fork()
        except InterruptedError: pass
child = fork()
if child == 0: os._exit(os.getppid() != os.getppid() or 7)
print(os.waitpid(child, 0)[1] >> 8, "rounds" if rounds > 99 else "too few rounds")
"#;

#[test]
fn who_it_is_cannot_be_interrupted() {
    let lab = lab!(3);
    lab.put("who.py", IDENTITY);
    // The job's parent is a shell, its process group is another process', and its session is that of the first shell.
    let script = "setsid sh -c 'sleep 0.1 | mosrun -J who python3 /srv/who.py; echo $? >/srv/status; true'";
    let running = lab.start("node1", script);
    lab.await_job("node1", "who");
    to_and_fro(&lab, "who");
    lab.migrate("who", "node2");
    std::thread::sleep(std::time::Duration::from_secs(1));
    lab.put("end", b"");
    assert_eq!(running.end().ok(), "7 rounds\n");
}

#[test]
fn a_new_parent_and_a_new_name_of_home_are_seen() {
    let lab = lab!(2);
    let job = r#"
import os, time
while not os.path.exists("/srv/end"):
    with open("/srv/new", "w") as file: file.write("%d %s" % (os.getppid(), os.uname().nodename))
    os.rename("/srv/new", "/srv/seen")
    time.sleep(0.05)
"#;
    lab.put("job.py", job);
    let running = lab
        .start("node1", "sh -c 'mosrun -J job python3 /srv/job.py & echo $$ >/srv/parent; exec sleep 600'");
    let pid = lab.await_job("node1", "job");
    let seen = || fs::read_to_string(lab.srv("node1", "seen")).unwrap_or_default();
    let parent = wait_for("its parent", || {
        fs::read_to_string(lab.srv("node1", "parent")).ok().filter(|text| text.ends_with('\n'))
    });
    lab.migrate("job", "node2");
    let name = lab.sh("node1", "hostname").ok();
    assert_eq!(seen(), format!("{} {}", parent.trim(), name.trim()));
    lab.sh("node1", &format!("hostname renamed; kill -9 {}", parent.trim())).ok();
    let status = || lab.sh("node1", &format!("awk '/^PPid/ {{ print $2 }}' /proc/{pid}/status")).stdout;
    wait_for("the new parent and name", || (seen() == format!("{} renamed", status().trim())).then_some(()));
    lab.put("end", b"");
    drop(running);
}

/// Reads clocks of CPU time in two threads until `/srv/end` is there.
const CPU_TIME: &str = r#"
import os, threading, time
def watch(name):
    clocks = [time.CLOCK_PROCESS_CPUTIME_ID, time.CLOCK_THREAD_CPUTIME_ID, time.pthread_getcpuclockid(threading.get_ident())]
    last, rounds = [0] * 3, 0
    # Mostly it stands in the function that reads a clock.
    while rounds % 500 or not os.path.exists("/srv/end"):
        now = [time.clock_gettime_ns(clock) for clock in clocks]
        for one in range(3):
            if now[one] < last[one]: print(name, one, last[one], now[one], flush=True)
        last, rounds = now, rounds + 1
    return last
begin = time.monotonic_ns(), time.time_ns()
other = threading.Thread(target=watch, args=("thread",)); other.start()
last = watch("main"); other.join()
if os.fork() == 0:
    # A child has used nothing yet.
    print(time.process_time() < 0.5, flush=True); os._exit(0)
os.wait()
print(time.process_time_ns() >= last[0] > 1000000000, abs(time.monotonic_ns() - begin[0] - time.time_ns() + begin[1]) < 10**9)
"#;

#[test]
fn cpu_time_never_goes_back() {
    let lab = lab!(3);
    let running = start(&lab, "cpu", CPU_TIME);
    std::thread::sleep(std::time::Duration::from_secs(3));
    to_and_fro(&lab, "cpu");
    std::thread::sleep(std::time::Duration::from_secs(1));
    lab.put("end", b"");
    assert_eq!(running.end().ok(), "True\nTrue True\n");
}

/// Operations on files that a host's kernel does differently from home's, or not at all. The program compares the
/// results before and after each move.
const ASKS_OF_FILES: &str = r#"
import ctypes, os, stat, sys, time
libc = ctypes.CDLL(None, use_errno=True)
def fallocate(mode):
    if libc.fallocate(data, mode, ctypes.c_long(4096), ctypes.c_long(4096)): return os.strerror(ctypes.get_errno())
    return os.fstat(data).st_size
def device(name):
    os.mknod(name, 0o600 | stat.S_IFCHR, os.makedev(1, 3))
    found = os.stat(name); os.unlink(name)
    return oct(found.st_mode), found.st_rdev
def names(): return [os.readlink("/proc/self/fd/%d" % fd) for fd in (0, 1, data, log)], os.ttyname(0), os.isatty(0)
os.chdir("/srv/asks")
data, log = os.open("data", os.O_RDWR | os.O_CREAT), os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
def look():
    os.ftruncate(data, 0); os.pwrite(data, b"a" * 4096 + b"b" * 4096 + b"c" * 4096, 0)
    os.lseek(log, 0, 0); os.write(log, b"line\n")
    return [names(), device("null"), fallocate(8), os.pread(data, 2, 4095), fallocate(32), os.pread(data, 2, 8191), os.fstat(log).st_size % 5]
known = look()
for turn in range(3):
    open("ready%d" % turn, "w").close()
    while not os.path.exists("go%d" % turn): time.sleep(0.02)
    now = look()
    open("said", "a").write("right\n" if now == known else "%s\nand not\n%s\n" % (now, known))
"#;

#[test]
fn open_files_have_their_names_and_devices_can_be_made() {
    let lab = lab!(3);
    lab.sh("node1", "mkdir /srv/asks").ok();
    lab.put("asks.py", ASKS_OF_FILES);
    // The job gets a terminal of its own.
    let running = lab.start(
        "node1",
        "script -qec 'mosrun -J asks python3 /srv/asks.py >/srv/asks/out' /dev/null </dev/null",
    );
    let at = |name: String| lab.srv("node1", &format!("asks/{name}"));
    for (turn, place) in ["node2", "node3", "node2"].iter().enumerate() {
        wait_for("the program", || at(format!("ready{turn}")).exists().then_some(()));
        lab.await_job("node1", "asks");
        lab.migrate("asks", place);
        fs::write(at(format!("go{turn}")), b"").expect("written");
    }
    running.end().ok();
    assert_eq!(fs::read_to_string(at("said".into())).expect("it has said"), "right\n".repeat(3));
}

const DESCRIBES: &str = r#"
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
"#;

#[test]
fn a_walker_is_told_of_each_folders_own_file_system() {
    let lab = still_lab!(3);
    let mounts = "cd /srv/jobs; mkdir plain bound; mount -t tmpfs -o size=8m a plain; mount -t tmpfs -o size=9m b bound; \
        for n in $(seq 9); do mkdir -m 777 plain/$n bound/$n; done; mount -t tmpfs c plain/7; mount --bind -o ro bound/7 bound/7";
    lab.sh("node1", mounts).ok();
    let job = steps::start(&lab, &format!("import glob{DESCRIBES}"));
    steps::tour(&lab, &["node2"]);
    job.end().ok();
}
