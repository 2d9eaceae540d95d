//! Tests workers that were forked from a large parent: their memory must stay in common, wherever they move.

use crate::steps::{await_step, go_on, start, tour};
use systest::lab::{Lab, wait_for};

/// All processes change and drop other pages all the time. `ask` has a worker check its memory and whatever `own` has given
/// it, and returns whether most of that memory is in common.
pub const POOL: &str = r#"
import ctypes, fcntl, mmap, random, re, select, signal, threading
PAGES = 8192
memory = mmap.mmap(-1, PAGES << 12, flags=mmap.MAP_PRIVATE)
wiped = mmap.mmap(-1, 1 << 16, flags=mmap.MAP_PRIVATE); wiped.madvise(18); wiped[0] = 1
memory.write(os.urandom(len(memory)))
first = lambda page: memory[page << 12:(page << 12) + 8]
known = [first(page) for page in range(PAGES)]
def change():
    written, zeroed, dropped = random.sample(range(0, PAGES, 16), 3)
    known[written] = memory[written << 12:(written << 12) + 8] = os.urandom(8)
    memory[zeroed << 12:(zeroed + 1) << 12] = bytes(4096); memory.madvise(mmap.MADV_DONTNEED, dropped << 12, 4096)
    known[zeroed] = known[dropped] = bytes(8)
is_right = lambda: all(first(page) == known[page] for page in range(PAGES))
def worker(own=lambda: lambda: True):
    ours, theirs = socket.socketpair()
    if pid := os.fork():
        theirs.close(); ours.recv(1)
        return pid, ours
    is_kept, ids = own(), (os.getpid(), os.getppid())
    theirs.send(b"!")
    while True:
        while not select.select([theirs], [], [], 0.03)[0]: change()
        if theirs.recv(1) != b"?": os._exit(7)
        assert is_right() and not wiped[0] and is_kept() and ids == (os.getpid(), os.getppid())
        common = int(re.search(r"Shared_Dirty: +(\d+)", open("/proc/self/smaps_rollup").read())[1])
        theirs.send(bytes([common > 24 << 10]))
def ask(worker):
    worker[1].send(b"?")
    return worker[1].recv(1)[0]
def end(workers):
    assert not ends and is_right() and wiped[0] == 1
    for pid, line in workers: line.send(b"."); assert os.waitpid(pid, 0)[1] == 7 << 8
def work(step):
    open(str(step), "w").close()
    while not os.path.exists(f"{step}.on"): change(); time.sleep(0.03)
ends = []
signal.signal(signal.SIGCHLD, lambda *_: ends.append(1))
"#;

fn forgetful_lab() -> Lab {
    let lab = Lab::still(3, &[]);
    lab.sh("node1", "mosctl policy set keep_memory_ms=0").ok();
    lab
}

const TOURING: &str = r#"
def settled():
    name = str(os.getpid()); os.mkdir(name); os.chdir(name); os.umask(0o77)
    log = open("log", "wb", 0); fcntl.flock(log, fcntl.LOCK_EX)
    thread = threading.Thread(target=time.sleep, args=[1000]); thread.start()
    libc, timer, times = ctypes.CDLL(None), ctypes.c_void_p(), (ctypes.c_long * 4)(0, 0, 1000, 0)
    libc.timer_create(1, None, ctypes.byref(timer)); libc.timer_settime(timer, 0, times, None)
    def is_kept():
        assert libc.timer_gettime(timer, times) == 0 and times[2] > 0
        log.write(b"x")
        try: fcntl.flock(open("log"), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return os.path.getsize("log") == log.tell() and os.umask(0o77) == 0o77 and os.path.exists(f"/proc/self/task/{thread.native_id}")
    return is_kept
workers = [worker(), worker(settled)]
for step in range(5):
    work(step)
    assert all(shares := [ask(one) for one in workers]), (step, shares)
    if step in (0, 3): workers.append(worker(settled))
end(workers)
"#;

#[test]
fn workers_from_home_and_from_hosts_keep_their_pages_in_common() {
    require_labs!();
    let lab = forgetful_lab();
    let running = start(&lab, &format!("{POOL}{TOURING}"));
    for (step, to) in ["node2", "node3", "home", "node2", "home"].into_iter().enumerate() {
        await_step(&lab, &step.to_string());
        match step {
            1 => drop(lab.sh("node1", "migrate --dry-run job:away home").ok()),
            3 => drop(lab.sh("node1", "mosctl policy set keep_memory_ms=60000").ok()),
            _ => {}
        }
        lab.migrate("away", to);
        wait_for("the history of the first three processes", || {
            let all = lab.processes("node1");
            (all.iter().filter(|process| process["migrations"] == step + 1).count() == 3).then_some(())
        });
        go_on(&lab, &step.to_string());
    }
    running.end().ok();
}

#[test]
fn workers_keep_what_a_fork_would_lack() {
    require_labs!();
    const UNLIKE: &str = r#"
libc = ctypes.CDLL(None)
def locker():
    file = open("locked", "w"); fcntl.lockf(file, fcntl.LOCK_EX)
    return lambda: file
def leader():
    os.setpgid(0, 0)
    return lambda: os.getpgrp() == os.getpid()
def undoer():
    semaphore = libc.semget(0, 1, 0o600); libc.semop(semaphore, (ctypes.c_short * 3)(0, 1, 0x1000), 1)
    return lambda: libc.semctl(semaphore, 0, 12) == 1
def bound():
    cpu = {min(os.sched_getaffinity(0))}; os.sched_setaffinity(0, cpu)
    return lambda: os.sched_getaffinity(0) == cpu
def follower():
    number = ctypes.c_int(); libc.prctl(1, signal.SIGHUP)
    return lambda: libc.prctl(2, ctypes.byref(number)) == 0 and number.value == signal.SIGHUP
workers = [worker(own) for own in (follower, locker, leader, undoer, bound)]
work(0); work(1)
for one in workers: ask(one)
try: fcntl.lockf(open("locked", "w"), fcntl.LOCK_EX | fcntl.LOCK_NB); sys.exit("the lock is lost")
except BlockingIOError: end(workers)
"#;
    let lab = forgetful_lab();
    let running = start(&lab, &format!("{POOL}{UNLIKE}"));
    tour(&lab, &["node2", "node1"]);
    running.end().ok();
}

/// On the way out, the tasks of the older workers go back to the house's program. On the way home, the new one has a deputy.
#[test]
fn workers_that_join_during_a_move_have_the_pages_too() {
    require_labs!();
    const JOINING: &str = r#"
workers = [worker()]
for step in ("node2", "home"):
    work(step); workers.append(worker()); work(step + "-there")
    assert all(shares := [ask(one) for one in workers]), (step, shares)
end(workers)
"#;
    let lab = forgetful_lab();
    lab.sh("node1", "mosctl policy set migration_bandwidth=10000000").ok();
    let running = start(&lab, &format!("{POOL}{JOINING}"));
    for (to, node) in [("node2", "node2"), ("home", "node1")] {
        await_step(&lab, to);
        let moving = lab.start("node1", &format!("migrate job:away {to}"));
        wait_for("the move", || (lab.job("node1", "away")?["state"] == "moving").then_some(()));
        std::thread::sleep(std::time::Duration::from_millis(500));
        go_on(&lab, to);
        moving.end().ok();
        assert_eq!(lab.job("node1", "away").expect("it runs")["node"], node);
        go_on(&lab, &format!("{to}-there"));
    }
    running.end().ok();
}
