//! Compares random sets of descriptors, which change at random, in a job that moves and in a twin that stays. After
//! each move, both must see the same.

use systest::lab::{Lab, wait_for};

/// A program whose descriptors follow from a seed. While it waits for the next step, it closes, copies, opens and moves
/// its descriptors all the time, and puts them back, so that each move finds it in the middle of that.
const OPENS_AND_CLOSES: &str = r#"
import fcntl, os, random, resource, stat, sys
seed, folder, steps = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 20000), hard))
os.makedirs(folder); os.chdir(folder)
rng, files, made = random.Random(seed), {}, 0

def open_one():
    global made
    made += 1
    kind = rng.randrange(12)
    if kind == 0: new = os.pipe(); os.write(new[1], b"%d" % made)
    elif kind == 1: new = [os.open(rng.choice(["/dev/null", "/dev/zero"]), os.O_RDWR)]
    elif kind == 2: new = [os.open(".", os.O_RDONLY | os.O_DIRECTORY)]
    elif kind == 3: new = [os.eventfd(rng.randrange(9), os.EFD_NONBLOCK)]
    elif kind == 4: new = [os.memfd_create("%d" % made)]; os.write(new[0], b"memory %d" % made)
    else:
        flags = rng.choice([os.O_RDONLY, os.O_WRONLY, os.O_RDWR]) | rng.choice([0, 0, os.O_APPEND, os.O_NONBLOCK])
        with open("f%d" % made, "w") as file: file.write("file %d " % made * rng.randrange(1, 9))
        new = [os.open("f%d" % made, flags)]
        os.lseek(new[0], rng.randrange(40), 0)
    for fd in new: files[fd] = "%s%d" % ("memory" if kind == 4 else "f", made)

def change():
    fd = rng.choice(sorted(files)); name = files[fd]
    what = rng.randrange(11)
    regular = stat.S_ISREG(os.fstat(fd).st_mode)
    if what == 0: os.close(fd); del files[fd]
    elif what == 1: files[os.dup(fd)] = name
    elif what == 2:
        to = rng.randrange(3, 6000)
        if to != fd: os.dup2(fd, to, rng.random() < .5); files[to] = name
    elif what == 3: os.set_inheritable(fd, rng.random() < .5)
    elif what == 4 and regular: os.lseek(fd, rng.randrange(100), 0)
    elif what == 5 and os.path.exists(name): os.unlink(name)
    elif what == 6 and os.path.exists(name): os.rename(name, name + "x")
    elif what == 7 and os.path.exists(name):
        with open("new", "w") as file: file.write("another one")
        os.rename("new", name)
    # One with a lock does not move if it is in memory; and who asks for a lock comes home for it.
    elif what == 8 and regular and step % 2 == 0 and not name.startswith("memory"):
        try: fcntl.flock(fd, rng.choice([fcntl.LOCK_SH, fcntl.LOCK_UN]))
        except OSError: pass
    elif what == 9 and regular:
        try: os.write(fd, b"%d" % rng.randrange(1000))
        except OSError: pass
    elif what == 10: fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) ^ os.O_NONBLOCK)
    if not files: open_one()

def look():
    out, alike = [], {}
    for fd in sorted(files):
        found = os.fstat(fd)
        # Without O_LARGEFILE, which open(2) sets, and pipe(2) does not.
        flags, kind = fcntl.fcntl(fd, fcntl.F_GETFL) & ~0o100000, stat.S_IFMT(found.st_mode)
        line = [fd, os.get_inheritable(fd), oct(flags), oct(found.st_mode)]
        if kind == stat.S_IFREG:
            line += [found.st_size, found.st_nlink, os.lseek(fd, 0, 1)]
            if flags & 3 != os.O_WRONLY: line.append(os.pread(fd, 99, 0))
            alike.setdefault(found.st_ino, []).append(fd)
        out.append(line)
    # Which of them are one open file: their positions move together.
    for fds in alike.values():
        at = [os.lseek(fd, 0, 1) for fd in fds]
        for n, fd in enumerate(fds):
            os.lseek(fd, at[n] + 1, 0)
            out.append([fd, "moves", [other for k, other in enumerate(fds) if os.lseek(other, 0, 1) != at[k]]])
            os.lseek(fd, at[n], 0)
    return out

def churn(dice):
    fd = dice.choice(sorted(files)); inheritable = os.get_inheritable(fd)
    kept = os.dup(fd); os.close(fd)
    other = os.open("/srv/job.py", os.O_RDONLY)
    os.dup2(kept, fd, inheritable); os.close(kept)
    if other != fd: os.close(other)
    if stat.S_ISREG(os.fstat(fd).st_mode):
        at = os.lseek(fd, 0, 1); os.lseek(fd, 7, 0); os.lseek(fd, at, 0)

for _ in range(300): open_one()
for step in range(steps):
    for _ in range(150): (open_one if rng.random() < .4 else change)()
    print("step %d" % step, flush=True)
    while not os.path.exists("/srv/step%d" % step): churn(random)
    seen = look()
    with open("/srv/%s.%d" % (os.path.basename(folder), step), "w") as file:
        for line in seen: print(line, file=file)
    print("seen %d" % step, flush=True)
print("through", flush=True)
"#;

#[test]
fn descriptors_are_what_they_would_be_without_a_move() {
    require_labs!();
    let seed = std::env::var("DESCRIPTORS_SEED")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(rand::random::<u32>);
    println!("DESCRIPTORS_SEED={seed}");
    let lab = Lab::still(2, &[]);
    std::fs::write(lab.srv("node1", "job.py"), OPENS_AND_CLOSES).expect("node's /srv is writable");
    let moves = ["node2", "home", "node2", "home"];
    let start = |name: &str, with: &str| {
        lab.start(
            "node1",
            &format!("exec {with} python3 /srv/job.py {seed} /srv/{name} {} > /srv/{name}.said", moves.len()),
        )
    };
    let running = [start("moved", "mosrun -J moved"), start("twin", "")];
    let said =
        |name: &str| std::fs::read_to_string(lab.srv("node1", &format!("{name}.said"))).unwrap_or_default();
    for (step, to) in moves.iter().enumerate() {
        let words = format!("step {step}\n");
        wait_for(&words, || ["moved", "twin"].iter().all(|name| said(name).contains(&words)).then_some(()));
        lab.migrate("moved", to);
        std::fs::write(lab.srv("node1", &format!("step{step}")), "").expect("writable");
        let seen = format!("seen {step}\n");
        wait_for(&seen, || ["moved", "twin"].iter().all(|name| said(name).contains(&seen)).then_some(()));
        let look = |name: &str| {
            std::fs::read_to_string(lab.srv("node1", &format!("{name}.{step}"))).expect("what it has seen")
        };
        let (moved, twin) = (look("moved"), look("twin"));
        let different = moved.lines().zip(twin.lines()).find(|(moved, twin)| moved != twin);
        assert_eq!((different, moved.len()), (None, twin.len()), "step {step}, to {to}");
    }
    running.into_iter().for_each(|one| drop(one.end().ok()));
}

/// Opens a FIFO twice, without Python's own repetition: first through moves and signals with `SA_RESTART`, then until a
/// signal without it.
const OPENS_A_FIFO: &str = r#"
import ctypes, signal
c = ctypes.CDLL(None, use_errno=True)
os.mkfifo("fifo")
signal.signal(signal.SIGALRM, lambda *_: None)
signal.siginterrupt(signal.SIGALRM, False)
wait("0")
signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
print(os.read(c.open(b"fifo", os.O_RDONLY), 9))
wait("1")
signal.siginterrupt(signal.SIGALRM, True)
print(c.open(b"fifo", os.O_RDONLY), ctypes.get_errno())
signal.setitimer(signal.ITIMER_REAL, 0)
"#;

#[test]
fn the_wait_for_the_other_end_of_a_fifo_outlasts_moves_and_signals() {
    let lab = still_lab!(3);
    let job = crate::steps::start(&lab, OPENS_A_FIFO);
    crate::steps::tour(&lab, &["node2"]);
    for to in ["node3", "home", "node2"] {
        std::thread::sleep(std::time::Duration::from_millis(200));
        lab.migrate("away", to);
    }
    lab.sh("node1", "timeout 30 sh -c 'echo word >/srv/jobs/fifo'").ok();
    crate::steps::expect_at(&lab, "1", "node2");
    crate::steps::go_on(&lab, "1");
    assert_eq!(job.end().ok(), "b'word\\n'\n-1 4\n");
}
