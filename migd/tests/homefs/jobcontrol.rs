//! A background job's terminal reads stop its group at home.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use crate::support::{Join, mounted};
use homefs::HandleKind;

/// A session on a terminal of its own: `bash -m` in the foreground, and a job in the background that
/// stands for a deputy. The job's first line of output is its process id.
const SESSION: &str = include_str!("../../../tests/programs/homefs/jobcontrol/session.py");

#[test]
fn a_background_read_stops_the_job_at_home() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        let pty = nix::pty::openpty(None, None).expect("pty");
        let mut master = File::from(pty.master);
        let mut session = Command::new("python3")
            .args(["-c", SESSION])
            .stdin(Stdio::from(pty.slave.try_clone().expect("dup")))
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3");
        let mut said = BufReader::new(session.stdout.take().expect("piped")).lines();
        let mut line = || said.next().expect("a line").expect("read");
        let job: i32 = line().parse().expect("a process id");
        m.home.set_deputy(job).expect("deputy");
        let handle = m.home.add_handle(pty.slave, HandleKind::Stream).expect("handed over");
        let path = m.path(m.home.handle_path(handle));
        let mut away = OpenOptions::new().read(true).write(true).open(path).expect("open");
        master.write_all(b"typed\n").expect("type");
        // Output from the background stops nobody without TOSTOP.
        away.write_all(b"out").expect("write");
        let reader = thread::spawn(move || {
            let mut buffer = [0; 64];
            let n = away.read(&mut buffer).expect("read");
            (away, buffer[..n].to_vec())
        });
        assert_eq!(line(), format!("stopped {}", libc::SIGTTIN));
        thread::sleep(Duration::from_millis(100));
        assert!(!reader.is_finished(), "waits until it is in the foreground");
        kill(Pid::from_raw(session.id() as i32), Signal::SIGUSR1).expect("told");
        let (mut away, got) = reader.join().expect("reader");
        assert_eq!(got, b"typed\n");
        // /dev/tty is the deputy's terminal.
        let mut tty = OpenOptions::new().write(true).open(m.path("/dev/tty")).expect("/dev/tty");
        tty.write_all(b"by name").expect("write");
        master.write_all(b"again\n").expect("type");
        let mut buffer = [0; 64];
        assert_eq!(away.read(&mut buffer).expect("foreground now"), 6);
        kill(Pid::from_raw(job), Signal::SIGKILL).expect("kill");
        session.wait().expect("wait");
        let mut echoed = [0; 256];
        let n = master.read(&mut echoed).expect("read");
        assert!(String::from_utf8_lossy(&echoed[..n]).contains("by name"));
    });
}
