//! Tests the requests by which programs ask whether a file is a terminal (`migd/homefs/src/streams/terminal_tests.rs`).

use crate::steps::{WAIT, tour};
use systest::lab::Lab;

/// Runs a program whose standard input is a terminal, and moves it to these nodes at its steps.
fn run_in_terminal(program: &str, nodes: &[&str]) {
    let lab = Lab::still(3, &[]);
    lab.put("jobs/job.py", format!("{WAIT}{program}"));
    let job = "stty rows 31 cols 97; true | mosrun -J away /usr/bin/python3 job.py 3<&0 </dev/tty";
    let running = lab.start("node1", &format!("cd /srv/jobs; script -qec '{job}' /dev/null </dev/null"));
    lab.await_job("node1", "away");
    tour(&lab, nodes);
    running.end().ok();
}

#[test]
fn each_kind_of_file_answers_as_at_home() {
    require_labs!();
    const ASKS: &str = r#"
import ctypes, mmap, termios
libc = ctypes.CDLL(None, use_errno=True)
def ask(fd, request, address):
    return libc.ioctl(fd, ctypes.c_ulong(request), ctypes.c_void_p(address)) and ctypes.get_errno()
def look():
    open("page", "wb").write(b"-" * 4096)
    own = [os.open("page", os.O_RDONLY), os.open("page", os.O_RDWR), os.open("page", os.O_PATH), os.open(".", os.O_RDONLY),
           os.open("/dev/null", os.O_RDWR), os.open("/dev/tty", os.O_RDWR), *os.pipe(), socket.socket().detach()]
    found = []
    for fd in 0, 3, 99, *own:
        for request in termios.TCGETS, termios.TIOCGWINSZ, 0x802c542a:
            # The result's page has yet to be read from home.
            with mmap.mmap(own[1], 0, mmap.MAP_PRIVATE) as page:
                address = ctypes.addressof(ctypes.c_char.from_buffer(page))
                found.append((ask(fd, request, address), page[:64], ask(fd, request, 8)))
    for fd in own: os.close(fd)
    return found
known = look()
assert os.get_terminal_size(0) == (97, 31) and {errno for errno, *_ in known} == {0, 9, 25}
for step in "0123":
    wait(step); assert look() == known == look()
"#;
    run_in_terminal(ASKS, &["node2", "node3", "node1", "node2"]);
}

#[test]
fn no_signal_makes_a_terminal_seem_none() {
    require_labs!();
    const ASKS: &str = r#"
import signal
wait("0")
signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(signal.ITIMER_REAL, 0.0002, 0.0002)
wrong = sum(not os.isatty(0) for _ in range(3000))
signal.setitimer(signal.ITIMER_REAL, 0)
assert wrong == 0, wrong
"#;
    run_in_terminal(ASKS, &["node2"]);
}
