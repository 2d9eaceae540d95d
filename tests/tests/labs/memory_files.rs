//! Tests memfds and deleted files that are mapped shared.

use crate::steps::{await_step, go_on, start, tour};
use serde_json::Value;
use systest::lab::{Lab, wait_for};

/// Changes three files in all ways, and knows what each must hold. The second is sealed, and the third is as those of
/// Python's `multiprocessing.Array`.
pub const WRITER: &str = r#"
import ctypes, fcntl, mmap, random
ctypes.CDLL(None).prctl(41, 1, 0, 0, 0)  # PR_SET_THP_DISABLE: a write would make all of a huge page dirty
SIZE = (8 << 20) + 100
fds = [os.memfd_create("plain"), os.memfd_create("sealed", os.MFD_ALLOW_SEALING), os.open("/dev/shm/gone", os.O_RDWR | os.O_CREAT, 0o640)]
os.unlink("/dev/shm/gone")
known = [bytearray(os.urandom(SIZE)) for fd in fds]
for fd, contents in zip(fds, known): os.write(fd, contents)
fcntl.fcntl(fds[1], fcntl.F_ADD_SEALS, fcntl.F_SEAL_GROW | fcntl.F_SEAL_SHRINK)
maps = [mmap.mmap(fd, SIZE) for fd in fds]
names = lambda: [os.readlink(f"/proc/self/fd/{fd}") for fd in fds]
state = lambda: [(os.fstat(fd)[0], os.fstat(fd)[4:7], os.lseek(fd, 0, 1)) for fd in fds] + [fcntl.fcntl(fds[1], fcntl.F_GET_SEALS)]
before, at_home = state(), names()
for step in range(4):
    open(str(step), "w").close()
    while not os.path.exists(f"{step}.on"):
        for fd, memory, contents in zip(fds, maps, known):
            one, other, page = random.randrange(SIZE), random.choice([random.randrange(SIZE), SIZE - 1]), random.randrange(SIZE >> 12) << 12
            memory[one] = contents[one] = random.randrange(256)
            contents[other] ^= 1; os.pwrite(fd, contents[other:other + 1], other)
            if one % 8 == 0: memory.madvise(mmap.MADV_REMOVE, page, 4096); contents[page:page + 4096] = bytes(4096)
        time.sleep(0.05)
    assert all(memory[:] == contents == os.pread(fd, SIZE + 1, 0) for fd, memory, contents in zip(fds, maps, known)), step
    assert state() == before and names()[:2] == at_home[:2] and (step != 2 or names() == at_home), (step, state(), names())
for fd, memory in zip(fds, maps): memory.close(); os.close(fd)
wait("closed")
"#;

#[test]
fn they_go_ahead_and_arrive_with_all_changes() {
    let lab = still_lab!(3);
    let running = start(&lab, WRITER);
    for (step, to) in ["node2", "node3", "home", "node2"].into_iter().enumerate() {
        await_step(&lab, &step.to_string());
        if to == "node3" {
            lab.sh("node1", "migrate --dry-run job:away home").ok();
        }
        let said = lab.sh("node1", &format!("migrate --no-post-copy --json job:away {to}")).ok();
        let said: Value = serde_json::from_str(&said).expect("JSON");
        let said = said.get(0).unwrap_or(&said);
        let rounds = said["round_list"].as_array().expect("rounds");
        let ahead: u64 = rounds.iter().rev().skip(1).filter_map(|round| round["pages"].as_u64()).sum();
        assert!(said["bytes"].as_u64().expect("bytes") - (ahead << 12) < 6 << 20, "{to}: {said}");
        go_on(&lab, &step.to_string());
    }
    await_step(&lab, "closed");
    wait_for("the host to free the files", || {
        (!lab.sh("node2", "ls -l /proc/*/fd").stdout.contains("memfd:plain")).then_some(())
    });
    go_on(&lab, "closed");
    running.end().ok();
}

#[test]
fn one_that_is_locked_or_may_get_a_name_stays_the_same_file() {
    require_labs!();
    require_linux!(6, 7, "reads of a mapped file away");
    const KEEPER: &str = r#"
import fcntl, mmap
fds = [os.open(folder, os.O_TMPFILE | os.O_RDWR) for folder in (".", "/dev/shm")] + [os.open("gone", os.O_RDWR | os.O_CREAT)]
rival = open("gone"); os.unlink("gone"); fcntl.flock(fds[2], fcntl.LOCK_EX)
for fd in fds: os.write(fd, bytes(1 << 20))
maps = [mmap.mmap(fd, 0) for fd in fds]
for step in range(6):
    for memory in maps: memory[step << 12] = 1 + step
    wait(str(step))
    wanted = bytes(range(1, step + 2))
    assert all(memory[::4096].rstrip(b"\0") == wanted == os.pread(fd, 1 << 20, 0)[::4096].rstrip(b"\0") for fd, memory in zip(fds, maps))
    try: fcntl.flock(rival, fcntl.LOCK_SH | fcntl.LOCK_NB); sys.exit("the lock is lost")
    except BlockingIOError: pass
os.link(f"/proc/self/fd/{fds[0]}", "named", src_dir_fd=0, follow_symlinks=True)
assert open("named", "rb").read() == maps[0][:]
"#;
    let lab = Lab::still(3, &[]);
    let running = start(&lab, KEEPER);
    tour(&lab, &["node2", "node1", "node2", "node3", "node1", "node2"]);
    running.end().ok();
}
