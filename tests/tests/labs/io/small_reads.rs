//! Small reads of a pipe at home . Each byte must reach one reader, once and in its order.

use crate::steps::{WAIT, await_step, go_on, tour};
use systest::lab::{Lab, Running};

/// Starts a script in which `JOB` is this program, and `NUMBERS` writes lines of eight bytes.
fn start(lab: &Lab, script: &str, program: &str) -> Running {
    lab.put("jobs/job.py", format!("{WAIT}{program}"));
    let script = script.replace("JOB", "/usr/bin/python3 job.py").replace("NUMBERS", "seq 1000000 1004999");
    lab.put("script", format!("cd /srv/jobs; {script}"));
    lab.start_job("away", "bash /srv/script")
}

/// Reads pieces of several sizes.
const PIECES: &str = r#"
import fcntl, termios
wanted, got = "".join(f"{n}\n" for n in range(1000000, 1005000)).encode(), b""
for step in "01234":
    wait(step)
    for turn in range(800): got += os.read(0, 2000 if turn % 700 == 0 else 1 + turn % 11)
left = int.from_bytes(fcntl.ioctl(0, termios.FIONREAD, bytes(4)), "little")
print(len(got) + left == len(wanted), got + sys.stdin.buffer.read() == wanted)
"#;

#[test]
fn small_reads_lose_nothing_in_moves() {
    let lab = still_lab!(3);
    let running = start(&lab, "NUMBERS | mosrun -J away JOB", PIECES);
    tour(&lab, &["node2", "node3", "node2", "node1", "node2"]);
    assert_eq!(running.end().ok(), "True True\n");
}

#[test]
fn a_job_that_starts_again_gets_the_same_bytes() {
    let lab = still_lab!(3);
    let running = start(&lab, "NUMBERS | mosrun -J away -A 1h -C saved JOB", PIECES);
    tour(&lab, &["node2"]);
    await_step(&lab, "1");
    lab.sh("node1", "mosctl checkpoint job:away").ok();
    go_on(&lab, "1");
    await_step(&lab, "2");
    lab.sh("node2", "kill -9 $(pgrep -f '[s]hepherd host')").ok();
    lab.await_place("away", "node1");
    ["2", "3", "4"].into_iter().for_each(|step| go_on(&lab, step));
    // A relay feeds the pipe now, and may be behind.
    assert!(running.end().ok().ends_with(" True\n"));
}

#[test]
fn no_line_reaches_two_readers() {
    const LINES: &str = r#"
wait("0")
def copy(fd, count):
    for _ in range(count):
        if not os.write(1, os.read(fd, 8)): break
copy(0, 500); open("begun", "w").close(); child = os.fork()
copy(0 if child else os.open("/dev/stdin", os.O_RDONLY), 20000)
if child: os.wait()
"#;
    let lab = still_lab!(3);
    for at_home in ["", "{ until [ -e begun ]; do sleep 0.01; done; dd bs=8 count=1000 status=none; } <&0 &"]
    {
        lab.sh("node1", "rm -f /srv/jobs/*").ok();
        let script = format!("NUMBERS | {{ {at_home} exec mosrun -J away JOB; }} | sort | cmp - <(NUMBERS)");
        let running = start(&lab, &script, LINES);
        tour(&lab, &["node2"]);
        running.end().ok();
    }
}
