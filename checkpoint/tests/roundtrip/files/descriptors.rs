//! Random sets of hundreds of descriptors. The kernel's report of all at once must agree with what `/proc` tells of
//! each, and all of them must be there again when the program has been restored.

use super::open_files::{prepared, survives};
use crate::harness::{Case, can_run, installed};
use checkpoint::inspect::family::Family;
use checkpoint::inspect::files;
use linux::bpf;

/// A program that opens the files that a seed gives, and describes them.
const OPENS: &str = r#"
import random, resource, socket, stat
_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 4096), hard))
rng, files = random.Random(SEED), {}

def open_one(n):
    kind, name = rng.randrange(24), "f%d" % n
    if kind == 0: return os.pipe()
    if kind == 1: return [os.open(rng.choice(["/dev/null", "/dev/zero", "/dev/urandom"]), os.O_RDWR)]
    if kind == 2: return [os.open(".", rng.choice([os.O_RDONLY, os.O_PATH]))]
    if kind == 3: return [os.eventfd(rng.randrange(9), os.EFD_NONBLOCK)]
    if kind == 4: new = os.memfd_create(name); os.write(new, b"memory %d" % n); return [new]
    if kind == 5: return [one.detach() for one in socket.socketpair()]
    if kind == 6: os.mkdir(name); new = os.open(name, os.O_RDONLY); os.rmdir(name); return [new]
    if kind == 7: return [os.open("/proc/self/status", os.O_RDONLY)]
    with open(name, "w") as file: file.write("file %d " % n * rng.randrange(1, 9))
    if kind == 8: return [os.open(name, os.O_PATH)]
    flags = rng.choice([os.O_RDONLY, os.O_WRONLY, os.O_RDWR]) | rng.choice([0, 0, os.O_APPEND, os.O_NONBLOCK])
    fd = os.open(name, flags)
    os.lseek(fd, rng.randrange(40), 0)
    if kind == 9: os.unlink(name)
    if kind == 10: os.rename(name, name + "x")
    if kind == 11: fcntl.flock(fd, fcntl.LOCK_SH)
    if kind == 12: fcntl.fcntl(fd, 8, os.getpid())
    if kind == 13: fcntl.fcntl(fd, 1036, struct.pack("Q", 3))
    if kind == 14: os.unlink(name); os.mkdir(name)
    if kind == 15 and flags & 3: fcntl.lockf(fd, fcntl.LOCK_EX, 5, n)
    return [fd]

for n in range(300):
    for fd in open_one(n): files[fd] = n
for _ in range(100):
    fd = rng.choice(sorted(files))
    what = rng.randrange(4)
    if what == 0: files[os.dup(fd)] = files[fd]
    elif what == 1:
        to = rng.randrange(3, 2000)
        # A lock of the process' goes with any descriptor of its file.
        if to != fd and to not in files: os.dup2(fd, to, rng.random() < .5); files[to] = files[fd]
    else: os.set_inheritable(fd, rng.random() < .5)

def look():
    out, alike = {}, {}
    for fd in sorted(files):
        found, flags = os.fstat(fd), fcntl.fcntl(fd, fcntl.F_GETFL)
        out[fd] = [os.get_inheritable(fd), oct(flags), oct(found.st_mode), info(fd, "lock:") != []]
        if flags & os.O_PATH: continue
        out[fd] += [fcntl.fcntl(fd, 9), fcntl.fcntl(fd, 1035, bytes(8))]
        if stat.S_ISREG(found.st_mode) and not os.readlink("/proc/self/fd/%d" % fd).startswith("/proc"):
            out[fd] += [found.st_size, os.lseek(fd, 0, 1)]
            if flags & 3 != os.O_WRONLY: out[fd].append(os.pread(fd, 99, 0))
            alike.setdefault(found.st_ino, []).append(fd)
    # Which of them are one open file: their positions move together.
    for fds in alike.values():
        at = [os.lseek(fd, 0, 1) for fd in fds]
        for n, fd in enumerate(fds):
            os.lseek(fd, at[n] + 1, 0)
            out[fd].append([other for k, other in enumerate(fds) if os.lseek(other, 0, 1) != at[k]])
            os.lseek(fd, at[n], 0)
    return out
"#;

fn any_number() -> u32 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.expect("a time after 1970").subsec_nanos()
}

fn program(seed: u32) -> String {
    format!("{}\n", OPENS.replace("SEED", &seed.to_string()))
}

#[test]
fn both_ways_tell_the_same() {
    if !can_run() || !installed("python3") {
        return;
    }
    for _ in 0..4 {
        let seed = any_number();
        let case = Case::new();
        let running = prepared(&case, &(program(seed) + "pause()"));
        let family = Family::of(vec![running.pid()]);
        let look = || files::read(running.pid(), &family).expect("its files");
        let quick = look();
        bpf::allow(false);
        let slow = look();
        bpf::allow(true);
        assert!(slow.fds.len() > 300, "it has few files: {}", case.output());
        assert_eq!(quick.fds, slow.fds, "seed {seed}");
        for (quick, slow) in quick.files.iter().zip(&slow.files) {
            assert_eq!(quick, slow, "seed {seed}");
        }
    }
}

#[test]
fn all_of_them_are_there_again() {
    let seed = any_number();
    println!("seed {seed}");
    survives(
        &(program(seed)
            + "before = look(); pause(); after = look()\nfor fd in before: check(fd, after[fd], before[fd])"),
    );
}
