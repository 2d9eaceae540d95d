//! Tests POSIX message queues in jobs that are away.

use crate::steps::{expect_at, go_on, start, tour};

const CALLS: &str = r#"
import ctypes, errno, os, select, signal, struct, time
libc = ctypes.CDLL(None, use_errno=True); NEW = os.O_RDWR | os.O_CREAT | os.O_EXCL
def done(result): return result if result >= 0 else errno.errorcode[ctypes.get_errno()]
def attributes(flags): return struct.pack("8q", flags, 2, 100, *[0] * 5)
def queue(name, flags): return done(libc.mq_open(name, flags, 0o666, attributes(0)))
def soon(): return struct.pack("2q", *divmod(time.time_ns() + 10**8, 10**9))
def send(to, text, priority=0, until=None): return done(libc.mq_timedsend(to, text, len(text), priority, until))
def receive(of, room=99999, until=None):
    text, priority = ctypes.create_string_buffer(room), ctypes.c_uint()
    got = done(libc.mq_timedreceive(of, text, room, ctypes.byref(priority), until))
    return got if type(got) is str else (text[:got], priority.value)
def change(of, flags):
    old = ctypes.create_string_buffer(64); return done(libc.mq_setattr(of, attributes(flags), old)), old.raw
"#;

const EACH_CALL: &str = r#"
def results():
    os.umask(0o005); one, reader = queue(b"/one", NEW), queue(b"/one", os.O_RDONLY | os.O_NONBLOCK)
    yield one, reader, queue(b"/one", NEW), queue(b"/none", 0), queue(b"/closed", 0), done(libc.mq_unlink(b"/closed"))
    yield os.fstat(one).st_mode, os.fstat(one).st_uid, os.get_inheritable(one), select.select([one], [one], [], 0)
    yield receive(reader), receive(one, until=soon()), receive(one, until=struct.pack("2q", 0, -1)), receive(1), receive(99)
    yield send(one, b""), send(one, b"urgent", 7), send(one, b"", until=soon()), send(one, bytes(101)), send(reader, b"")
    yield select.select([one], [one], [], 0), change(one, os.O_NONBLOCK), send(one, b""), change(one, 1), change(one, 0)
    yield receive(one, 99), receive(reader), receive(one, 100)
    signal.setitimer(signal.ITIMER_REAL, 0.5, 0.5); ended = receive(one); signal.setitimer(signal.ITIMER_REAL, 0)
    yield ended, libc.mq_unlink(b"/one"), os.close(one), os.close(reader)
signal.signal(signal.SIGALRM, lambda *_: None)
wanted = list(results())
wait("0")
for got, right in zip(results(), wanted): assert got == right, (got, right)
print(wanted[0][4]); wait("1")
"#;

/// A command that runs a program as root.
fn python(program: &str) -> String {
    format!("python3 - <<'END'{CALLS}{program}\nEND")
}

#[test]
fn posix_queues_answer_as_at_home() {
    let lab = still_lab!(3);
    lab.sh("node1", &python("os.umask(0o077); queue(b'/closed', NEW)")).ok();
    let running = start(&lab, &format!("{CALLS}{EACH_CALL}"));
    tour(&lab, &["node2", "node1"]);
    assert_eq!(running.end().ok(), "EACCES\n");
}

/// One queue is made at home, under a name that a folder has too, and the other one away.
const ECHO: &str = r#"
there = queue(b"/etc", NEW); wait("0"); back = queue(b"/back", NEW); libc.mq_unlink(b"/back")
if os.fork() == 0:
    while text := receive(there)[0]: assert send(back, text) == 0
    os._exit(0)
count = 0
for step in "1234":
    open(step, "w").close()
    while not os.path.exists(step + ".on"):
        count += 1; assert (send(there, b"%d" % count), receive(back)) == (0, (b"%d" % count, 0)); time.sleep(0.01)
print(send(there, b""), os.wait()[1], libc.mq_unlink(b"/etc"))
"#;

#[test]
fn no_message_is_lost_or_doubled_in_moves() {
    let lab = still_lab!(3);
    let running = start(&lab, &format!("{CALLS}{ECHO}"));
    tour(&lab, &["node2", "node3", "node1", "node3", "node1"]);
    assert_eq!(running.end().ok(), "0 0 0\n");
}

const NOTIFIED: &str = r#"
news = queue(b"/news", NEW); signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
assert libc.mq_notify(news, struct.pack("qii48x", 0, signal.SIGUSR1, 0)) == 0
wait("0"); select.select([news], [], []); print(signal.sigwaitinfo([signal.SIGUSR1]).si_code, receive(news)); wait("end")
"#;

#[test]
fn a_guest_is_told_of_a_message_from_home() {
    let lab = still_lab!(3);
    let running = start(&lab, &format!("{CALLS}{NOTIFIED}"));
    tour(&lab, &["node2"]);
    lab.sh("node1", &python("assert send(queue(b'/news', os.O_WRONLY), b'hello', 4) == 0")).ok();
    expect_at(&lab, "end", "node2");
    go_on(&lab, "end");
    assert_eq!(running.end().ok(), format!("{} (b'hello', 4)\n", libc::SI_MESGQ));
}
