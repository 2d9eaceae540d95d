//! A small Python program that does one thing, reports it, and waits.

use super::wait::{await_state, state, until};
use checkpoint::tracee::Tracee;
use std::cell::RefCell;
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};

/// Code before every program. It closes descriptors that the tests' own caller left open, and defines `tell`, which
/// prints a line, and `libc`, the C library.
const PRELUDE: &str = "import ctypes, os, signal, sys, time\n\
                       os.closerange(3, 65536)\n\
                       libc = ctypes.CDLL(None, use_errno=True)\n\
                       def tell(*words): print(*words, flush=True)\n";

/// Freezes a process, and gives it the stub.
pub fn frozen(pid: i32) -> Tracee {
    let mut tracee = Tracee::freeze(pid).expect("freezes");
    tracee.install_stub(&[]).expect("stub");
    tracee
}

/// A program that ends with the test.
pub struct Victim {
    child: Child,
    lines: RefCell<BufReader<ChildStdout>>,
}

impl Victim {
    /// Starts a Python program.
    pub fn python(code: &str) -> Victim {
        Victim::start(Command::new("python3").args(["-c", &format!("{PRELUDE}{code}")]))
    }

    /// Starts a Python program, and waits until it has told that it is `ready`.
    pub fn ready(code: &str) -> Victim {
        let victim = Victim::python(code);
        assert_eq!(victim.line(), "ready");
        victim
    }

    /// Starts sleep(1), and waits until it sleeps.
    pub fn asleep() -> Victim {
        let victim = Victim::start(Command::new("sleep").arg("1000"));
        victim.wait_for_state('S');
        victim
    }

    /// Starts any command.
    pub fn start(command: &mut Command) -> Victim {
        let mut child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("the program starts");
        let lines = BufReader::new(child.stdout.take().expect("a pipe"));
        Victim { child, lines: RefCell::new(lines) }
    }

    pub fn pid(&self) -> i32 {
        self.child.id() as i32
    }

    /// The next line that the program prints.
    pub fn line(&self) -> String {
        let mut line = String::new();
        self.lines.borrow_mut().read_line(&mut line).expect("it says something");
        assert!(!line.is_empty(), "it has ended");
        line.trim_end().to_string()
    }

    pub fn maps(&self) -> String {
        fs::read_to_string(format!("/proc/{}/maps", self.pid())).expect("maps")
    }

    pub fn status(&self, key: &str) -> String {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("status");
        let line = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
        line.expect("the line").trim().to_string()
    }

    pub fn wait_for_state(&self, state: char) {
        await_state(self.pid(), state);
    }

    /// Waits until the program, which has said that it is ready, sleeps and is off the CPU. Returns its counts of
    /// context switches.
    pub fn settled(&self) -> [String; 2] {
        // Its children and threads may still be on their way to what they are to have.
        let children =
            fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.pid())).expect("children");
        let children = children.split_ascii_whitespace().map(|pid| pid.parse().expect("a PID"));
        let tasks: Vec<i32> = children.chain(linux::proc::tids(self.pid()).expect("threads")).collect();
        until("all tasks to wait", || tasks.iter().all(|&tid| !matches!(state(tid), Some('R' | 'D'))));
        // The kernel tells the call only of a task that is off its CPU.
        until("its call", || linux::proc::call_of(self.pid()).is_some());
        ["voluntary_ctxt_switches", "nonvoluntary_ctxt_switches"].map(|key| self.status(key))
    }

    pub fn kill(&mut self) {
        self.child.kill().expect("killed");
    }

    /// Waits for the end of the program.
    pub fn end(&mut self) -> std::process::ExitStatus {
        self.child.wait().expect("waits")
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
