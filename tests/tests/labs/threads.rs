//! Tests that a guest's further threads are served like its first one. Java and Go make most of their calls in them.

use crate::steps::{await_step, expect_at, go_on, start, tour};
use systest::lab::Lab;

fn is_locked(lab: &Lab) -> bool {
    let take = r#"python3 -c 'import fcntl; fcntl.lockf(open("/srv/jobs/lock", "a"), fcntl.LOCK_EX | fcntl.LOCK_NB)'"#;
    lab.sh("node1", take).stderr.contains("BlockingIOError")
}

const IN_A_THREAD: &str = r#"
import concurrent.futures, fcntl, resource, threading
def calls():
    fcntl.lockf(lock, fcntl.LOCK_EX)
    try: os.kill(1, 0)
    except PermissionError: print("refused")
    resource.prlimit(os.getpid(), resource.RLIMIT_CORE, (0, 0))
    assert os.getsid(threading.get_native_id()) == os.getsid(0) and os.fstatvfs(lock.fileno()).f_blocks
wait("0")
lock = open("lock", "w")
with concurrent.futures.ThreadPoolExecutor() as pool: pool.submit(calls).result()
wait("made")
"#;

#[test]
fn a_further_thread_locks_and_signals_from_away() {
    let lab = still_lab!(3);
    let running = start(&lab, IN_A_THREAD);
    tour(&lab, &["node2"]);
    expect_at(&lab, "made", "node2");
    assert!(is_locked(&lab), "a lock outlasts the thread that took it");
    go_on(&lab, "made");
    assert_eq!(running.end().ok(), "refused\n");
}

/// Both the process from home and a child that is born away end their first threads.
const WITHOUT_THE_FIRST: &str = r#"
import ctypes, fcntl, threading
memory = os.urandom(1 << 20) * 32
wait("0")
os.mkdir("below"); os.chdir("below")
(source, sink), child = os.pipe(), os.fork()
def rest():
    while "zombie" not in open("/proc/self/status").read(): time.sleep(0.01)
    if not child: os.write(sink, b"x"); wait("child"); os._exit(7)
    os.read(source, 1)
    lock = open("../lock", "w"); fcntl.lockf(lock, fcntl.LOCK_EX)
    wait("alone")
    ctypes.CDLL(None).setgroups(0, 0)
    wait("home")
    print(os.wait()[1] >> 8, os.getcwd(), memory == memory[:1 << 20] * 32, flush=True)
    os._exit(3)
threading.Thread(target=rest).start()
ctypes.CDLL(None).pthread_exit(0)
"#;

#[test]
fn a_guest_whose_first_thread_has_ended_comes_home() {
    require_linux!(6, 9, "pidfds of threads");
    let lab = still_lab!(3);
    let running = start(&lab, WITHOUT_THE_FIRST);
    tour(&lab, &["node2"]);
    expect_at(&lab, "alone", "node2");
    let refused = lab.sh("node1", "migrate job:away node3");
    assert!(refused.stderr.contains("first thread has ended") && is_locked(&lab), "{refused:?}");
    go_on(&lab, "alone");
    await_step(&lab, "home");
    assert!(is_locked(&lab));
    ["child", "home"].into_iter().for_each(|step| go_on(&lab, step));
    let ended = running.end();
    assert_eq!((ended.status, &*ended.stdout), (3, "7 /srv/jobs/below True\n"), "{ended:?}");
}
