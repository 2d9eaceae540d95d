//! The processes of HAProxy on this node, and their runtime API (management.txt of HAProxy, section 9.3). They outlive the daemon,
//! which finds them again by their sockets.
//!
//! A change of routes needs a new process, which takes over the listeners. The old one is not told to stop while it has connections,
//! because it would then refuse all changes of its copies. Only its frontends are shut down.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// How long it may take to start, and to answer.
const START_LIMIT: Duration = Duration::from_secs(10);
const ANSWER_LIMIT: Duration = Duration::from_secs(3);
/// So many commands are sent in one line, which has to fit into its buffer.
const AT_ONCE: usize = 20;
/// The name of each socket begins so. The number of its process' start follows.
const SOCKET: &str = "api";

/// The folder with the configuration and the sockets.
pub struct Haproxy {
    folder: PathBuf,
}

/// One process.
#[derive(Clone)]
pub struct Process {
    /// Later processes have larger ones.
    pub number: u64,
    socket: PathBuf,
}

/// What a process does.
pub struct Status {
    pub connections: u64,
    /// The ports at which it takes new connections.
    pub ports: Vec<u16>,
}

/// A server of a backend, as HAProxy has it.
pub struct Server {
    pub backend: String,
    pub name: String,
    pub ip: Option<IpAddr>,
    pub is_enabled: bool,
    pub weight: u32,
}

impl Haproxy {
    pub fn in_folder(run_dir: &Path) -> Haproxy {
        Haproxy { folder: run_dir.join("proxy") }
    }

    /// An empty folder.
    pub fn root(&self) -> PathBuf {
        self.folder.join("root")
    }

    /// The processes, the newest first. The sockets of those that have ended are removed.
    pub async fn processes(&self) -> Vec<Process> {
        let mut all = Vec::new();
        for socket in std::fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let Some(number) = socket
                .file_name()
                .to_str()
                .and_then(|name| Some(name.strip_prefix(SOCKET)?.parse().unwrap_or(0)))
            else {
                continue;
            };
            match UnixStream::connect(socket.path()).await {
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    _ = std::fs::remove_file(socket.path())
                }
                _ => all.push(Process { number, socket: socket.path() }),
            }
        }
        all.sort_by_key(|process| std::cmp::Reverse(process.number));
        all
    }

    /// The process that is to follow this one.
    pub fn next(&self, last: Option<&Process>) -> Process {
        let number = last.map_or(1, |last| last.number + 1);
        Process { number, socket: self.folder.join(format!("{SOCKET}{number}")) }
    }

    /// Starts a process with this configuration. It takes over the listeners of `last`, which goes on.
    pub async fn start(&self, config: &str, last: Option<&Process>) -> Result<(), String> {
        let file = self.folder.join("haproxy.cfg");
        let start = async {
            std::fs::create_dir_all(self.root())?;
            std::fs::write(&file, config)?;
            let mut command = std::process::Command::new("haproxy");
            let path = std::env::var("PATH").unwrap_or_default() + ":/usr/local/sbin:/usr/sbin";
            command.env_clear().env("PATH", path).stdin(Stdio::null()).args(["-D", "-f"]).arg(&file);
            // This names the process for `Process::kill`.
            command.arg("-p").arg(self.next(last).pid_file());
            if let Some(last) = last {
                command.arg("-x").arg(&last.socket);
            }
            // It must not inherit the daemon's priority.
            let run = move || {
                machine::priority::step_back();
                command.output()
            };
            timeout(START_LIMIT, tokio::task::spawn_blocking(move || linux::threads::aside("haproxy", run)?))
                .await??
        };
        match start.await {
            Ok(ran) if ran.status.success() => Ok(()),
            Ok(ran) => {
                let said = String::from_utf8_lossy(&ran.stderr);
                let alert = said.lines().find(|line| line.starts_with("[ALERT]")).unwrap_or(said.trim());
                Err(format!("HAProxy has not started (2.6 or later is needed): {alert}"))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err("HAProxy is not installed: `apt install haproxy`".into())
            }
            Err(error) => Err(format!("HAProxy has not started: {error}")),
        }
    }
}

impl Process {
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    fn pid_file(&self) -> PathBuf {
        self.socket.with_file_name(format!("pid{}", self.number))
    }

    async fn ask(&self, line: &str) -> io::Result<String> {
        let ask = async {
            let (mut stream, mut answer) = (UnixStream::connect(&self.socket).await?, String::new());
            stream.write_all(format!("{line}\n").as_bytes()).await?;
            stream.read_to_string(&mut answer).await.map(|_| answer)
        };
        timeout(ANSWER_LIMIT, ask).await?
    }

    pub async fn order(&self, commands: &[String]) -> io::Result<()> {
        for commands in commands.chunks(AT_ONCE) {
            let answer = self.ask(&commands.join("; ")).await?;
            tracing::debug!(?commands, answer, "told HAProxy");
        }
        Ok(())
    }

    pub async fn status(&self) -> io::Result<Status> {
        let mut status = Status { connections: 0, ports: Vec::new() };
        for line in self.ask("show stat -1 1 -1").await?.lines() {
            let fields = Vec::from_iter(line.split(','));
            // The columns are pxname, svname, scur and status.
            if let ([name, "FRONTEND", _, _, connections, ..], Some(state)) = (&fields[..], fields.get(17)) {
                status.connections += connections.parse().unwrap_or(0);
                status.ports.extend(name.parse::<u16>().ok().filter(|_| *state != "STOP"));
            }
        }
        Ok(status)
    }

    /// Closes its listeners at these ports. Clients of HTTP are asked to connect again with their next answer.
    pub async fn close(&self, ports: &[u16]) -> io::Result<()> {
        self.order(&Vec::from_iter(ports.iter().map(|port| format!("shutdown frontend {port}")))).await
    }

    pub async fn servers(&self) -> io::Result<Vec<Server>> {
        let server = |line: &str| {
            let [_, backend, _, name, ip, _, maintenance, weight, ..] = Vec::from_iter(line.split(' '))[..]
            else {
                return None;
            };
            let (is_enabled, weight) = (maintenance == "0", weight.parse().ok()?);
            Some(Server {
                backend: backend.into(),
                name: name.into(),
                ip: ip.parse().ok(),
                is_enabled,
                weight,
            })
        };
        Ok(self.ask("show servers state").await?.lines().filter_map(server).collect())
    }

    /// Each backend with the number of its requests or connections, and with those that wait.
    pub async fn counts(&self) -> io::Result<Vec<(String, u64, u64)>> {
        let counts = |line: &str| {
            let [name, "BACKEND", waiting, _, _, _, _, all, ..] = Vec::from_iter(line.split(','))[..] else {
                return None;
            };
            Some((name.into(), all.parse().ok()?, waiting.parse().ok()?))
        };
        Ok(self.ask("show stat -1 2 -1").await?.lines().filter_map(counts).collect())
    }

    /// Tells it to close its listeners, and to end with its last connection.
    pub async fn stop(&self) {
        let info = self.ask("show info").await.unwrap_or_default();
        if let Some(pid) = info.lines().find_map(|line| line.strip_prefix("Pid: ")?.parse().ok()) {
            let _ = linux::wait::kill(pid, nix::libc::SIGUSR1);
            self.forget();
        }
    }

    /// Kills one that does not answer.
    pub fn kill(&self) {
        let pid = std::fs::read_to_string(self.pid_file()).ok().and_then(|text| text.trim().parse().ok());
        if let Some(pid) =
            pid.filter(|pid| linux::proc::read(*pid, "comm").is_ok_and(|name| name == b"haproxy\n"))
        {
            let _ = linux::wait::kill(pid, nix::libc::SIGKILL);
        }
        self.forget();
    }

    fn forget(&self) {
        let _ = [self.pid_file(), self.socket.clone()].map(std::fs::remove_file);
    }
}
