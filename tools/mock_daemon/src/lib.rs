//! A mock daemon that gives prepared answers, and remembers the requests.

#![forbid(unsafe_code)]

use api::{ApiError, Blocker, ErrorKind, Response, Snapshot};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use parking_lot::Mutex;
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The answers to a request, one a line. After them, the connection stays open; without any, it is closed.
pub type Answer = dyn Fn(&Value) -> Vec<Response> + Send + Sync;

/// A process that has sent `register`.
#[derive(Debug, Clone)]
pub struct Registered {
    /// PID, as the kernel reports it.
    pub pid: i32,
    /// The program that the process ran when the connection ended.
    pub program: Option<PathBuf>,
}

#[derive(Default)]
struct Seen {
    requests: Mutex<Vec<Value>>,
    registered: Mutex<Vec<Registered>>,
    ended: AtomicBool,
}

pub struct Daemon {
    pub socket: PathBuf,
    seen: Arc<Seen>,
    folder: tempfile::TempDir,
}

impl Daemon {
    pub fn start(answer: impl Fn(&Value) -> Vec<Response> + Send + Sync + 'static) -> Daemon {
        let folder = tempfile::tempdir().expect("a folder");
        let socket = folder.path().join("sock");
        let seen = Arc::<Seen>::default();
        listen(&socket, Arc::new(answer), Arc::clone(&seen));
        Daemon { socket, seen, folder }
    }

    /// A daemon that accepts every job.
    pub fn taking_jobs() -> Daemon {
        Daemon::start(|_| vec![Response::Registered { job: 1, warning: None, moves_first: false }])
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub fn requests(&self) -> Vec<Value> {
        self.seen.requests.lock().clone()
    }

    /// Waits until so many registered processes have closed their connections.
    pub fn registered(&self, n: usize) -> Vec<Registered> {
        let until = Instant::now() + Duration::from_secs(10);
        loop {
            let found = self.seen.registered.lock().clone();
            if found.len() >= n || Instant::now() > until {
                return found;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// A command that finds this daemon, and has no input.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("MIGD_SOCKET", &self.socket).stdin(Stdio::null());
        command
    }

    /// Runs a tool against this daemon.
    pub fn run(&self, program: &str, args: &[&str]) -> Output {
        self.command(program).args(args).output().expect("runs")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.seen.ended.store(true, Ordering::Relaxed);
        // This connection wakes the accepting thread.
        let _ = UnixStream::connect(&self.socket);
    }
}

fn listen(socket: &Path, answer: Arc<Answer>, seen: Arc<Seen>) {
    let listener = UnixListener::bind(socket).expect("listens");
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            if seen.ended.load(Ordering::Relaxed) {
                return;
            }
            let (answer, seen) = (Arc::clone(&answer), Arc::clone(&seen));
            std::thread::spawn(move || serve(stream, &*answer, &seen));
        }
    });
}

fn serve(stream: UnixStream, answer: &Answer, seen: &Seen) {
    let Ok(pid) = getsockopt(&stream, PeerCredentials).map(|peer| peer.pid()) else { return };
    let Ok(mut writer) = stream.try_clone() else { return };
    let mut registering = false;
    for line in BufReader::new(stream).lines() {
        let Ok(line) = line else { break };
        let request: Value = serde_json::from_str(&line).expect("JSON lines");
        registering |= request["request"] == "register";
        let answers = answer(&request);
        seen.requests.lock().push(request);
        if answers.is_empty() {
            break;
        }
        for answer in answers {
            let line = serde_json::to_string(&answer).expect("encodes") + "\n";
            if writer.write_all(line.as_bytes()).is_err() {
                return;
            }
        }
    }
    if registering {
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).ok();
        seen.registered.lock().push(Registered { pid, program });
    }
}

pub fn refuse(kind: ErrorKind, blockers: &[(&str, &str)]) -> Response {
    let blocker = |(kind, what): &(&str, &str)| Blocker { kind: (*kind).into(), what: (*what).into() };
    let error = api::error(kind, "it was not done", "for a reason", "do something else");
    Response::Error(ApiError { blockers: blockers.iter().map(blocker).collect(), ..error })
}

/// A snapshot with two nodes, two processes and one migration, decoded from the daemon's format.
pub fn snapshot() -> Snapshot {
    let text = serde_json::json!({
        "node": "node1",
        "nodes": [
            {"name": "node1", "number": 1, "address": "10.0.0.1:7700", "state": "up", "load": 1.5,
             "speed": 10000, "cpus": 2.0, "mem_total_bytes": 8_u64 << 30, "mem_available_bytes": 4_u64 << 30},
            {"name": "node2", "number": 2, "address": "10.0.0.2:7700", "state": "down", "blocked": true},
        ],
        "processes": [
            {"pid": 42, "job": "work", "user": "root", "uid": nix::unistd::getuid().as_raw(),
             "home": "node1", "node": "node2", "state": "running", "cpu_pct": 99.5,
             "rss_bytes": 5_u64 << 20, "migrations": 1, "last_freeze_ms": 45.5,
             "visited": ["node1", "node2"], "command": "xz -9 big"},
            {"pid": 43, "job": "other", "user": "ada", "uid": 54321, "home": "node1", "node": "node1",
             "state": "sleeping", "locked": true, "cantmove": "fd 5: a TCP connection",
             "command": "evil\u{1b}[2J\nname"},
        ],
        "migrations": [
            {"id": 1, "pid": 42, "job": "work", "from": "node1", "to": "node2", "phase": "done",
             "cause": "user", "bytes": 3_u64 << 20, "wire_bytes": 1_u64 << 20, "pages": 768, "rounds": 1,
             "total_ms": 1250.0, "freeze_ms": 45.5},
        ],
        "remarks": [],
    });
    serde_json::from_value(text).expect("decodes")
}

pub fn out(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub fn err(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Checks that the errors have exactly three parts (what failed, why, what next), and no panic.
pub fn assert_three_parts(output: &Output, tool: &str) {
    let text = err(output);
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines.first().is_some_and(|line| line.starts_with(&format!("{tool}: "))), "{text}");
    assert!(lines.iter().any(|line| line.starts_with("  why:  ")), "{text}");
    assert!(lines.last().is_some_and(|line| line.starts_with("  next: ")), "{text}");
    assert!(!text.contains("panicked"), "{text}");
}

/// Runs a command where there is no daemon, and checks that it says how to start one.
pub fn says_how_to_start_one(program: &str, name: &str, args: &[&str]) {
    let folder = tempfile::tempdir().expect("a folder");
    let socket = folder.path().join("none").to_string_lossy().into_owned();
    let output = Command::new(program).args(args).args(["--socket", &socket]).output().expect("runs");
    assert_eq!(output.status.code(), Some(1), "{name}");
    assert_three_parts(&output, name);
    assert!(err(&output).contains("no migd is running") && err(&output).contains("systemctl start migd"));
    for flag in ["-V", "--version", "--help"] {
        assert!(Command::new(program).arg(flag).output().expect("runs").status.success(), "{name} {flag}");
    }
}

/// Runs a command with each of these arguments against a daemon that refuses everything, and checks that it ends with
/// the status of the refusal's kind.
pub fn refusals_have_their_exit_codes(program: &str, name: &str, calls: &[&[&str]]) {
    for (kind, code) in [
        (ErrorKind::Failed, 1),
        (ErrorKind::Usage, 2),
        (ErrorKind::Refused, 3),
        (ErrorKind::NotMigratable, 4),
        (ErrorKind::NodeDown, 5),
    ] {
        let daemon = Daemon::start(move |_| vec![refuse(kind, &[])]);
        for args in calls {
            let output = daemon.run(program, args);
            assert_eq!(output.status.code(), Some(code), "{name} {args:?}");
            assert_three_parts(&output, name);
            assert_eq!(out(&output), "");
        }
    }
}
