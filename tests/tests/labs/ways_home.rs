//! Tests that what a guest has made away does not keep it from coming home. It would wait for ever in a call that needs
//! home.

use crate::steps::{await_step, expect_at, go_on, start, tour};
use nix::fcntl::{Flock, FlockArg};
use systest::lab::wait_for;

/// Each socket is made twice. One tells at once what the other has to tell after the moves.
const ERRORS: &str = r#"
def connected(family, ip):
    with socket.create_server((ip, 0), family=family) as server:
        return socket.create_connection(server.getsockname()[:2]), server.accept()[0]
def failed(family, ip):
    refused = socket.socket(family); refused.setblocking(False); refused.connect_ex((ip, 9)); yield refused
    udp = socket.socket(family, socket.SOCK_DGRAM); udp.connect((ip, 9)); udp.send(b"x"); yield udp
    for unread in b"", b"last words":
        for order in 1, -1:
            one, other = connected(family, ip)[::order]; other.send(unread); one.send(b"x"); other.close(); yield one
            one, other = connected(family, ip)[::order]; other.send(unread); other.close(); one.send(b"x"); yield one
def made(): all = [*failed(socket.AF_INET, "127.0.0.1"), *failed(socket.AF_INET6, "::1")]; time.sleep(0.1); return all
def told(one):
    error = one.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    assert error
    with one: return error, one.recv(99) if one.type == socket.SOCK_STREAM else one.getpeername()
wait("0")
wanted, sockets = list(map(told, made())), made()
wait("1")
wait("2")
got = list(map(told, sockets))
assert got == wanted, (got, wanted)
"#;

#[test]
fn sockets_take_along_the_errors_that_they_have_yet_to_report() {
    let lab = still_lab!(3);
    let running = start(&lab, ERRORS);
    tour(&lab, &["node2", "node3", "node1"]);
    running.end().ok();
}

const MADE_AWAY: &str = r#"
import ctypes, fcntl, subprocess, termios
def home(): ctypes.CDLL(None).setgroups(0, 0)
wait("0")
with socket.socketpair()[0] as like_nginx: fcntl.ioctl(like_nginx, termios.FIOASYNC, b"\1\0\0\0"); home()
wait("1")
with socket.socketpair()[0] as one: fcntl.fcntl(one, fcntl.F_SETFL, os.O_ASYNC); home()
wait("2")
with open(os.memfd_create("locked")) as one: fcntl.flock(one, fcntl.LOCK_EX); home()
wait("3")
with open("/proc/self/ns/net") as one: home(); assert os.path.samestat(os.stat(one.name), os.fstat(one.fileno()))
wait("4")
place, child = os.open("/dev/null", os.O_PATH), subprocess.Popen(["sleep", "600"])
stat = open(f"/proc/{child.pid}/stat")
child.kill(); child.wait(); home()
try: stat.read()
except ProcessLookupError: print("ended")
"#;

#[test]
fn signal_driven_sockets_locked_memory_and_files_of_ended_processes_do_not_hold_a_guest() {
    let lab = still_lab!(3);
    let running = start(&lab, MADE_AWAY);
    for step in ["0", "1", "2", "3", "4"] {
        await_step(&lab, step);
        wait_for("the move", || (lab.sh("node1", "migrate job:away node2").status == 0).then_some(()));
        go_on(&lab, step);
    }
    assert_eq!(running.end().ok(), "ended\n");
}

const HELD: &str = r#"
import ctypes, select, threading
wait("0")
receiver, sender = socket.socketpair()
with receiver:
    socket.send_fds(sender, [b"x"], [(epoll := select.epoll()).fileno()])
    threading.Thread(target=ctypes.CDLL(None).setpriority, args=(1, 1 << 30, 0)).start()
    wait("told")
"#;

#[test]
fn the_user_learns_why_a_guest_waits_that_cannot_come_home() {
    let lab = still_lab!(3);
    let running = start(&lab, HELD);
    tour(&lab, &["node2"]);
    wait_for("the failure", || lab.verb("logs", &["node1"]).stdout.contains("not moved").then_some(()));
    go_on(&lab, "told");
    let ended = running.end();
    assert_eq!(ended.stderr.matches("cannot come home").count(), 1, "{ended:?}");
    assert!(ended.stderr.contains("descriptor in flight") && ended.status == 0, "{ended:?}");
}

/// At the dry run, the output is redirected, a lock is held, and a young child has threads.
const REHEARSED: &str = r#"
import fcntl, threading
wait("0")
output, other, lock = os.dup(1), open("other", "w"), open("lock", "w")
os.dup2(other.fileno(), 1); fcntl.flock(lock, fcntl.LOCK_EX)
if os.fork() == 0:
    lock.close(); threading.Thread(target=wait, args=["rehearsed"]).start(); wait("home"); os._exit(7)
while not os.path.exists("rehearsed.on"): time.sleep(0.01)
os.dup2(output, 1); lock.close()
wait("unlocked")
print(os.wait()[1] >> 8)
"#;

/// A dry run fills the deputies and is then taken back, like a move that fails at its last step.
#[test]
fn a_move_home_that_is_taken_back_leaves_nothing_in_the_deputies() {
    let lab = still_lab!(3);
    let running = start(&lab, REHEARSED);
    tour(&lab, &["node2"]);
    await_step(&lab, "rehearsed");
    lab.sh("node1", "migrate --dry-run job:away home").ok();
    go_on(&lab, "rehearsed");
    await_step(&lab, "unlocked");
    lab.sh("node1", "flock -w 20 /srv/jobs/lock true").ok();
    lab.migrate("away", "home");
    ["unlocked", "home"].iter().for_each(|step| go_on(&lab, step));
    assert_eq!(running.end().ok(), "7\n");
}

/// A program that was started away waits for a lock at its move, and then asks for something that needs home.
const WAITS: &str = r#"
wait("0")
os.execv(sys.executable, ["python3", "-Sc", """
import fcntl, os
os.mkdir("waits"); fcntl.flock(open("lock"), fcntl.LOCK_EX); os.open("/proc/self/ns/net", os.O_RDONLY); print("done")"""])
"#;

#[test]
fn the_memory_of_a_guest_that_waits_for_home_is_copied_before_the_freeze() {
    let lab = still_lab!(3);
    let lock = std::fs::File::create(lab.srv("node1", "jobs/lock")).expect("made");
    let lock = Flock::lock(lock, FlockArg::LockExclusive).expect("locked");
    let running = start(&lab, WAITS);
    tour(&lab, &["node2"]);
    await_step(&lab, "waits");
    lab.migrate("away", "node3");
    drop(lock);
    assert_eq!(running.end().ok(), "done\n");
    for host in ["node2", "node3"] {
        let log = lab.verb("logs", &[host]).stdout;
        assert!(!log.contains("did not stop"), "{log}");
    }
}

/// At each place, the job makes children that it stops (`s`), continues (`c`) or kills (`k`), and takes the reports of some (`t`).
/// The reports of the first two are taken on the second host.
const REPORTS: &str = r#"
import signal
def report(pid, flags): return (os.waitid(os.P_PID, pid, os.WSTOPPED | os.WCONTINUED | os.WEXITED | flags) or [None])[-1]
def child(steps):
    pid = os.fork() or signal.pause()
    for step in steps:
        if step != "t": os.kill(pid, {"s": signal.SIGSTOP, "c": signal.SIGCONT, "k": signal.SIGKILL}[step])
        report(pid, 0 if step == "t" else os.WNOWAIT)
    return pid
wanted = {}
for place in range(4):
    kinds = {"s": os.CLD_STOPPED, "sc": os.CLD_CONTINUED, "st": None, "sct": None, "k": os.CLD_KILLED}
    wanted.update({child(steps): code for steps, code in kinds.items()})
    for pid in list(wanted)[:2] if place == 2 else []: report(pid, 0); wanted[pid] = None
    wait(str(place)); time.sleep(0.1)
    found = {pid: report(pid, os.WNOWAIT | (0 if code == os.CLD_STOPPED else os.WNOHANG)) for pid, code in wanted.items()}
    if found != wanted: print(place, found, wanted)
    for pid in wanted: os.kill(pid, 0)
for pid in wanted: os.kill(pid, signal.SIGKILL)
"#;

#[test]
fn a_parent_hears_of_each_stop_and_end_of_its_children_once_wherever_it_goes() {
    let lab = still_lab!(3);
    let running = start(&lab, REPORTS);
    tour(&lab, &["node2", "node3", "node1", "node2"]);
    assert_eq!(running.end().ok(), "");
}

/// With `SO_PASSCRED`, a socket takes a name when it first sends. One pair is named at home, and one away.
const NAMED_PAIRS: &str = r#"
def pair():
    ends = socket.socketpair(type=socket.SOCK_DGRAM)
    ends[0].setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1); ends[0].send(b"one")
    ends[1].send(b"other")
    return *ends, ends[0].getsockname()
pairs = [pair()]
wait("0")
pairs.append(pair())
wait("1")
wait("2")
for one, other, name in pairs:
    assert name and (one.recv(9), other.recvfrom(9)) == (b"other", (b"one", name))
"#;

#[test]
fn pairs_of_datagram_sockets_come_home_with_their_names() {
    let lab = still_lab!(3);
    let running = start(&lab, NAMED_PAIRS);
    tour(&lab, &["node2", "node1", "node3"]);
    running.end().ok();
}

const STOPPED_TIMERS: &str = r#"
import signal
timers = signal.ITIMER_VIRTUAL, signal.ITIMER_PROF
for timer in timers: signal.setitimer(timer, 0, 0.5)
for step in "01":
    wait(step)
    assert [signal.getitimer(timer) for timer in timers] == [(0, 0.5)] * 2
"#;

#[test]
fn a_stopped_timer_of_cpu_time_stays_stopped() {
    let lab = still_lab!(3);
    let running = start(&lab, STOPPED_TIMERS);
    tour(&lab, &["node2", "node1"]);
    running.end().ok();
}

const SERVER_RESTARTS: &str = r#"
def closed_by_its_server(port):
    with socket.create_server(("127.0.0.1", port)) as server:
        client = socket.create_connection(server.getsockname()); server.accept()[0].close()
    return client
for step in 0, 1, 2:
    with closed_by_its_server(20000 + step):
        wait(str(step))
        socket.create_server(("127.0.0.1", 20000 + step)).close()
"#;

#[test]
fn a_server_listens_again_while_a_client_has_its_closed_connection() {
    let lab = still_lab!(3);
    let running = start(&lab, SERVER_RESTARTS);
    tour(&lab, &["node2", "node3", "node1"]);
    running.end().ok();
}

/// The new mappings come before the place of each reader.
const READS_MAPPINGS: &str = r#"
import mmap, re
wait("0")
def libraries(text): return re.findall(rb"(?m)^([0-9a-f]{8,12})-[0-9a-f]+ r-xp .*(/.*)$", text)
files = [open("/proc/self/" + name, "rb", 0) for name in ("maps", "smaps", "maps")]
wanted, texts = libraries(files[2].read()), [b"", b""]
for at in 0, 1:
    while b"libc.so" not in texts[at]: texts[at] += files[at].read(37)
more = [mmap.mmap(-1, 4 << 20) for _ in range(9)]
wait("read")
socket.if_nameindex()
for at in 0, 1: assert libraries(text := texts[at] + files[at].read()) == wanted, text
assert files[2].read() == b"" and files[2].seek(0) == 0 and libraries(files[2].read()) == wanted
"#;

#[test]
fn a_guest_comes_home_while_it_reads_its_mappings() {
    let lab = still_lab!(3);
    let running = start(&lab, READS_MAPPINGS);
    tour(&lab, &["node2"]);
    expect_at(&lab, "read", "node2");
    lab.sh("node1", "migrate --dry-run job:away home").ok();
    go_on(&lab, "read");
    running.end().ok();
}

/// Timers and files of tasks that have ended, and a mapping of a file that may be opened no more.
const LEFT_OVER: &str = r#"
import ctypes, mmap, struct, subprocess, threading
libc, timers = ctypes.CDLL(None), []
def timer(clock, tid):
    made = ctypes.c_int()
    assert libc.syscall(222, clock, struct.pack("qiii44x", 0, 34, 4, tid), ctypes.byref(made)) == 0
    timers.append(made)
def profile():
    thread = threading.Thread(target=lambda: [timer(clock, threading.get_native_id()) for clock in (1, 3)])
    thread.start(); thread.join()
    while len(os.listdir("/proc/self/task")) > 2: time.sleep(0.01)
threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
profile()
wait("0")
profile()
reaped, ended = (subprocess.Popen(["sleep", "600"]) for _ in range(2))
timer(~reaped.pid << 3 | 2, os.getpid()); reaped.kill(); reaped.wait()
environment = open(f"/proc/{ended.pid}/environ")
ended.kill(); os.waitid(os.P_PID, ended.pid, os.WEXITED | os.WNOWAIT)
with open("closed", "w+b", 0) as file: file.write(b"bytes"); memory = mmap.mmap(file.fileno(), 5, mmap.MAP_PRIVATE)
os.chmod("closed", 0)
wait("1")
assert memory[:] == b"bytes" and [libc.syscall(226, made) for made in timers] == [0] * 5
"#;

#[test]
fn what_cannot_be_made_again_does_not_hold_a_guest() {
    let lab = still_lab!(3);
    let running = start(&lab, LEFT_OVER);
    tour(&lab, &["node2", "node1"]);
    running.end().ok();
}

/// A host would refuse the program and the write.
const ONLY_AT_HOME: &str = r#"
import resource, shutil, subprocess
os.mkfifo("fifo"); fifo = os.open("fifo", os.O_RDWR)
os.chmod(shutil.copy("/bin/sh", "secret"), 0o100)
wait("0")
assert subprocess.check_output(["name", "-c", "echo $0 $A; cat /proc/$$/comm; :"], executable="./secret", env={"A": "a"}) == b"name a\nsecret\n"
wait("1")
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0)); os.write(fifo, b"x")
wait("2")
"#;

#[test]
fn an_unreadable_program_runs_and_a_pipe_has_no_limit_of_size() {
    let lab = still_lab!(3);
    let running = start(&lab, ONLY_AT_HOME);
    for (step, answer) in [("0", "node2"), ("1", "node2"), ("2", "ulimit -f")] {
        await_step(&lab, step);
        wait_for("the answer", || {
            let ran = lab.sh("node1", "migrate job:away node2");
            (if step == "2" { ran.stderr } else { ran.stdout }).contains(answer).then_some(())
        });
        go_on(&lab, step);
    }
    running.end().ok();
}

/// The task of such a process opens its files ahead, and once more when it has made the zombie.
#[test]
fn a_process_with_an_ended_child_keeps_its_pipes_and_many_files() {
    let lab = still_lab!(3);
    let program = "
files = [open(f'log{n}', 'w', 1) for n in range(100)]
os.fork() or os._exit(0)
for step in range(8):
    wait(str(step))
    for file in files + [sys.stdout]: print(step, file=file, flush=True)
wait('8')
assert all(open(file.name).read().split() == list('01234567') for file in files)
";
    let job = start(&lab, program);
    tour(&lab, &["node2", "node1"].repeat(4));
    go_on(&lab, "8");
    assert_eq!(job.end().ok().replace('\n', ""), "01234567");
}

/// The host holds a thread for a moment at the end of each stat(2). A limit of addresses keeps the board away.
#[test]
fn a_parent_hears_of_a_child_that_ends_in_a_stat() {
    let lab = still_lab!(3);
    let program = "
import resource, threading
resource.setrlimit(resource.RLIMIT_AS, (1 << 40, 1 << 40))
def look():
    while True: os.stat('/etc/passwd')
wait('0')
for n in range(200):
    child, pause = os.fork(), 0.002 + n % 19 / 1e4
    if not child and n % 2: look()
    if not child: threading.Thread(target=look).start(); time.sleep(pause); os._exit(0)
    if n % 2: time.sleep(pause); os.kill(child, 9)
    assert os.waitpid(child, 0)[1] == n % 2 * 9
wait('1')
";
    let running = start(&lab, program);
    tour(&lab, &["node2", "node1"]);
    running.end().ok();
}
