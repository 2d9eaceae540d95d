//! Tests POSIX message queues in jobs that are away.

use crate::steps::{pass_at, start, tour, toured};

const CALLS: &str = include_str!("../../../programs/io/queues/calls.py");

const EACH_CALL: &str = include_str!("../../../programs/io/queues/each_call.py");

/// A command that runs a program as root.
fn python(program: &str) -> String {
    format!("python3 - <<'END'\n{CALLS}{program}\nEND")
}

#[test]
fn posix_queues_answer_as_at_home() {
    let lab = still_lab!(3);
    lab.sh("node1", &python("os.umask(0o077); queue(b'/closed', NEW)")).ok();
    assert_eq!(toured(&lab, &format!("{CALLS}{EACH_CALL}"), &["node2", "node1"]), "EACCES\n");
}

/// One queue is made at home, under a name that a folder has too, and the other one away.
const ECHO: &str = include_str!("../../../programs/io/queues/echo.py");

#[test]
fn no_message_is_lost_or_doubled_in_moves() {
    let lab = still_lab!(3);
    assert_eq!(
        toured(&lab, &format!("{CALLS}{ECHO}"), &["node2", "node3", "node1", "node3", "node1"]),
        "0 0 0\n"
    );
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
    pass_at(&lab, "end", "node2");
    assert_eq!(running.end().ok(), format!("{} (b'hello', 4)\n", libc::SI_MESGQ));
}
