//! Runs the monitor on a real terminal, which it must take, draw on, and give back at every end.

use api::Response;
use mock_daemon::{Daemon, snapshot};
use parking_lot::Mutex;
use std::io::{Read, Write};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const MOSMON: &str = env!("CARGO_BIN_EXE_mosmon");
const TAKEN: &str = "\u{1b}[?1049h";
const GIVEN_BACK: &str = "\u{1b}[?1049l";

/// Waits for a condition. `false`: it has not come within a minute.
fn comes(mut is_so: impl FnMut() -> bool) -> bool {
    let until = Instant::now() + Duration::from_mins(1);
    while !is_so() {
        if Instant::now() > until {
            return false;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    true
}

/// A terminal with mosmon in it, made by `script(1)`, which every Debian has.
struct Screen {
    script: Child,
    seen: Arc<Mutex<Vec<u8>>>,
}

impl Screen {
    fn start(daemon: &Daemon, options: &str) -> Screen {
        // The shell writes down its own PID, which mosmon takes over.
        let command = format!(
            "stty rows 30 cols 100; echo $$ > {}/pid; exec {MOSMON} {options}",
            daemon.folder().display()
        );
        let mut script = Command::new("script")
            .args(["-q", "-e", "-f", "-c", &command, "/dev/null"])
            .env("MIGD_SOCKET", &daemon.socket)
            .env("TERM", "xterm-256color")
            .env("SHELL", "/bin/sh")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // With an inherited standard error, a test that fails would keep its runner's open.
            .stderr(Stdio::null())
            .spawn()
            .expect("script runs");
        let mut out = script.stdout.take().expect("piped");
        let seen = Arc::<Mutex<Vec<u8>>>::default();
        let keep = Arc::clone(&seen);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(n @ 1..) = out.read(&mut buffer) {
                keep.lock().extend_from_slice(&buffer[..n]);
            }
        });
        Screen { script, seen }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.seen.lock()).into_owned()
    }

    fn wait_for(&self, what: &str) {
        assert!(comes(|| self.text().contains(what)), "{what:?} does not come:\n{:?}", self.text());
    }

    fn press(&mut self, keys: &str) {
        let input = self.script.stdin.as_mut().expect("piped");
        input.write_all(keys.as_bytes()).and_then(|()| input.flush()).expect("typed");
    }

    /// Waits for mosmon's end. It must have given the terminal back.
    fn end(mut self) -> ExitStatus {
        assert!(comes(|| self.script.try_wait().expect("waits").is_some()), "no end:\n{:?}", self.text());
        self.wait_for(GIVEN_BACK);
        assert!(!self.text().contains("panicked"), "{}", self.text());
        self.script.wait().expect("it has ended")
    }
}

/// Ends the terminal of a failed test. Without it, mosmon ends as well (SIGHUP).
impl Drop for Screen {
    fn drop(&mut self) {
        let _ = self.script.kill();
        let _ = self.script.wait();
    }
}

fn watching() -> Daemon {
    Daemon::start(|request| match request["request"].as_str() {
        Some("watch" | "snapshot") => vec![Response::Snapshot(snapshot())],
        Some("cluster") => {
            let mut snapshot = snapshot();
            snapshot.processes[0].command = "ELSEWHERE".into();
            vec![Response::Cluster(api::cluster::Cluster { snapshot, ..Default::default() })]
        }
        _ => vec![Response::Done],
    })
}

#[test]
fn keys_reach_the_daemon_and_q_ends_it() {
    let daemon = watching();
    let mut screen = Screen::start(&daemon, "");
    for wanted in [TAKEN, "processes", "xz -9 big"] {
        screen.wait_for(wanted);
    }
    screen.press("H");
    let moved = |requests: &[serde_json::Value]| {
        requests.iter().any(|r| r["request"] == "migrate" && r["what"] == "42" && r["to"] == "home")
    };
    assert!(comes(|| moved(&daemon.requests())), "{:?}", daemon.requests());
    screen.press("q");
    assert!(screen.end().success());
}

#[test]
fn a_flag_brings_the_jobs_of_the_whole_cluster() {
    let daemon = watching();
    let mut screen = Screen::start(&daemon, "--cluster");
    screen.wait_for("ELSEWHERE");
    screen.press("q");
    assert!(screen.end().success());
}

#[test]
fn a_signal_ends_it_and_is_its_status() {
    let daemon = watching();
    let screen = Screen::start(&daemon, "");
    screen.wait_for("xz -9 big");
    let pid = std::fs::read_to_string(daemon.folder().join("pid")).expect("told");
    let pid = nix::unistd::Pid::from_raw(pid.trim().parse().expect("a PID"));
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).expect("sent");
    assert_eq!(screen.end().code(), Some(143));
}

#[test]
fn a_daemon_that_goes_is_said() {
    let daemon = Daemon::start(|request| match request["request"].as_str() {
        Some("snapshot") => vec![Response::Snapshot(snapshot())],
        // The stream breaks before it has begun.
        _ => Vec::new(),
    });
    let mut screen = Screen::start(&daemon, "");
    // Only changes are sent to the terminal. This word appears where nothing stood before.
    screen.wait_for("trying");
    screen.press("q");
    assert!(screen.end().success());
}

#[test]
fn a_terminal_that_goes_takes_it_along() {
    let daemon = watching();
    let screen = Screen::start(&daemon, "");
    screen.wait_for("xz -9 big");
    let pid = std::fs::read_to_string(daemon.folder().join("pid")).expect("told");
    // Killing script, which holds the other end of the terminal, is like closing a window.
    drop(screen);

    let runs = || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
        !stat.is_empty() && !stat.contains(") Z ")
    };
    assert!(comes(|| !runs()), "mosmon {} runs on without a terminal", pid.trim());
}
