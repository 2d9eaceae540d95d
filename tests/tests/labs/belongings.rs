//! Tests that kernel state of a process is there after each move, and that nothing a process has is in the way of its
//! moves.

use systest::lab::{Lab, wait_for};

/// A lab without a balancer, with a program in `/srv` of its first node.
fn lab_with(program: &str) -> Lab {
    let lab = Lab::still(2, &[]);
    std::fs::write(lab.srv("node1", "job.py"), program).expect("node's /srv is writable");
    lab
}

fn has_said(lab: &Lab, words: &str) {
    wait_for(words, || {
        let said = std::fs::read_to_string(lab.srv("node1", "said")).ok()?;
        assert!(!said.contains("wrong"), "{said}");
        said.contains(words).then_some(())
    });
}

/// A process with one of everything that it may set, which it checks again and again.
const ONE_OF_EACH: &str = r#"
import ctypes, os, resource, signal, struct, time
libc = ctypes.CDLL(None, use_errno=True)
ticks = {}
def count(number, frame): ticks[number] = ticks.get(number, 0) + 1
for number in (signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGUSR2):
    signal.signal(number, count)
    # Else a signal in the first microseconds of a call that sends it home may end that call.
    signal.siginterrupt(number, False)

# POSIX timers whose numbers have grown, one of them set.
event = struct.pack("QiiI44x", 0, signal.SIGUSR2, 0, 0)
numbers = []
for _ in range(40):
    number = ctypes.c_int()
    assert libc.syscall(222, 1, event, ctypes.byref(number)) == 0
    numbers.append(number.value)
for number in numbers[:-3]: assert libc.syscall(226, number) == 0
assert libc.syscall(223, numbers[-1], 0, struct.pack("4q", 0, 20_000_000, 0, 20_000_000), None) == 0

signal.setitimer(signal.ITIMER_REAL, .01, .01)
signal.setitimer(signal.ITIMER_VIRTUAL, .02, .02)
signal.setitimer(signal.ITIMER_PROF, .02, .02)

late = {signal.SIGUSR1, signal.SIGRTMIN + 3}
signal.pthread_sigmask(signal.SIG_BLOCK, late)
os.kill(os.getpid(), signal.SIGUSR1)
for _ in range(3): os.kill(os.getpid(), signal.SIGRTMIN + 3)

# PR_SET_TIMERSLACK, _KEEPCAPS, _THP_DISABLE, _NO_NEW_PRIVS, _NAME.
for option, value in ((29, 12345), (8, 1), (41, 1), (38, 1)): assert libc.prctl(option, value, 0, 0, 0) == 0
assert libc.prctl(15, b"one-of-each", 0, 0, 0) == 0
os.umask(0o027); os.nice(3)
resource.setrlimit(resource.RLIMIT_CORE, (4096, 8192))
semaphore = os.eventfd(3, os.EFD_SEMAPHORE)

def settings():
    name = ctypes.create_string_buffer(16)
    libc.prctl(16, name, 0, 0, 0)
    mask = os.umask(0); os.umask(mask)
    return {
        "name": name.value, "umask": mask, "nice": os.nice(0),
        "slack, capabilities, huge pages, no new rights, dumpable": [libc.prctl(o, 0, 0, 0, 0) for o in (30, 7, 42, 39, 3)],
        "limits": [resource.getrlimit(l) for l in (resource.RLIMIT_CORE, resource.RLIMIT_NOFILE, resource.RLIMIT_STACK)],
        "intervals": [signal.getitimer(w)[1] for w in (0, 1, 2)],
        "pending": signal.sigpending() & late, "groups": os.getgroups(), "ids": os.getresuid() + os.getresgid(),
    }

before = settings()
print("ready", flush=True)
while not os.path.exists("/srv/stop"):
    # Some moves find it with a signal of a timer pending.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM}); time.sleep(.03)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGALRM})
    now = settings()
    for key in before:
        if now[key] != before[key]: print("wrong:", key, now[key], "and not", before[key], flush=True)
    known, limit = dict(ticks), time.monotonic() + 60
    while any(ticks.get(number, 0) <= known.get(number, 0) for number in (14, 26, 27, 12)):
        if time.monotonic() > limit:
            print("wrong: no more signals; before and now", known, ticks, flush=True); os._exit(1)
def take(number):
    taken = 0
    while signal.sigtimedwait({number}, 0) is not None: taken += 1
    return taken
taken = [take(number) for number in sorted(late)]
counted = [os.eventfd_read(semaphore) for _ in range(3)]
print("all is there" if taken == [1, 3] and counted == [1, 1, 1] else "wrong: %s %s" % (taken, counted), flush=True)
# At its end Python gives up its handlers, and the timers still go off.
os._exit(0)
"#;

#[test]
fn one_of_each_moves_to_and_fro() {
    require_labs!();
    let lab = lab_with(ONE_OF_EACH);
    let busy: Vec<_> =
        (0..2).map(|_| lab.start("node2", "exec timeout 600 sh -c 'while :; do :; done'")).collect();
    let running = lab.start("node1", "exec mosrun -J each python3 /srv/job.py > /srv/said");
    has_said(&lab, "ready");
    for _ in 0..4 {
        lab.migrate("each", "node2");
        lab.migrate("each", "home");
    }
    lab.migrate("each", "node2");
    std::fs::write(lab.srv("node1", "stop"), "").expect("writable");
    has_said(&lab, "all is there");
    running.end().ok();
    drop(busy);
}

/// A guest that maps nearly all of its address space. The other mappings of its deputy must make way.
const TAKES_ALL_PLACES: &str = r#"
import ctypes, os, time
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
print("ready", flush=True)
while not os.path.exists("/srv/map"): time.sleep(.05)
PRIVATE, ANONYMOUS, NORESERVE, FIXED_NOREPLACE = 2, 0x20, 0x4000, 0x100000
places, length = [], 1 << 40
for start in range(length, 0x7f0000000000, length):
    got = libc.mmap(start, length, 0, PRIVATE | ANONYMOUS | NORESERVE | FIXED_NOREPLACE, -1, 0)
    if got == start: places.append(start)
used = [libc.mmap(start - 4096, 4096, 3, PRIVATE | ANONYMOUS | FIXED_NOREPLACE, -1, 0) for start in places[:1]]
print("mapped" if len(places) > 100 else "wrong: only %d places" % len(places), flush=True)
while not os.path.exists("/srv/stop"): time.sleep(.05)
for start in places: assert libc.munmap(ctypes.c_void_p(start), ctypes.c_size_t(length)) == 0
print("all is there", flush=True)
"#;

#[test]
fn what_a_guest_has_mapped_is_not_in_its_way_home() {
    require_labs!();
    let lab = lab_with(TAKES_ALL_PLACES);
    let running = lab.start("node1", "exec mosrun -J wide python3 /srv/job.py > /srv/said");
    has_said(&lab, "ready");
    lab.migrate("wide", "node2");
    std::fs::write(lab.srv("node1", "map"), "").expect("writable");
    has_said(&lab, "mapped");
    lab.migrate("wide", "home");
    lab.migrate("wide", "node2");
    lab.migrate("wide", "home");
    std::fs::write(lab.srv("node1", "stop"), "").expect("writable");
    running.end().ok();
    has_said(&lab, "all is there");
}

/// A process that has all the descriptors that it may have, in an order of its own.
const ALL_DESCRIPTORS: &str = r#"
import fcntl, os, resource, time
resource.setrlimit(resource.RLIMIT_NOFILE, (1500, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
os.mkdir("/srv/many")
files = {}
for number in range(2000):
    try: fd = os.open("/srv/many/%d" % number, os.O_RDWR | os.O_CREAT)
    except OSError: break
    os.write(fd, b"%d" % number); files[fd] = number
inherited = set(list(files)[::7])
for fd in inherited: os.set_inheritable(fd, True)
print("ready", flush=True)
while os.read(0, 1):
    for fd, number in files.items():
        there = os.pread(fd, 9, 0) == b"%d" % number and os.lseek(fd, 0, 1) == len(str(number))
        if not there or os.get_inheritable(fd) != (fd in inherited): print("wrong:", fd, number, flush=True)
    print("looked", flush=True)
print("all is there" if len(files) > 1400 else "wrong: %d files" % len(files), flush=True)
"#;

#[test]
fn who_has_used_all_descriptors_moves() {
    require_labs!();
    let lab = lab_with(ALL_DESCRIPTORS);
    let feed = "mkfifo /srv/feed; exec mosrun -J many python3 /srv/job.py > /srv/said < /srv/feed";
    let running = lab.start("node1", feed);
    wait_for("a pipe", || lab.srv("node1", "feed").exists().then_some(()));
    let mut input = std::fs::OpenOptions::new().write(true).open(lab.srv("node1", "feed")).expect("a pipe");
    let mut look = |times: usize| {
        std::io::Write::write_all(&mut input, b"x").expect("it reads");
        wait_for("it to look at its files", || {
            let said = std::fs::read_to_string(lab.srv("node1", "said")).ok()?;
            assert!(!said.contains("wrong"), "{said}");
            (said.matches("looked").count() == times).then_some(())
        });
    };
    has_said(&lab, "ready");
    for (round, how) in ["", "--post-copy"].into_iter().enumerate() {
        lab.migrate("many", &format!("{how} node2"));
        look(2 * round + 1);
        lab.migrate("many", &format!("{how} home"));
        look(2 * round + 2);
    }
    drop(input);
    running.end().ok();
    has_said(&lab, "all is there");
}
