//! The process of HAProxy on this node, and its runtime API (management.txt of HAProxy, section 9.3). It outlives the daemon, which
//! finds it again by its socket.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// How long it may take to start or to answer.
const LIMIT: Duration = Duration::from_secs(10);
/// So many commands are sent in one line, which has to fit into its buffer.
const AT_ONCE: usize = 20;

pub struct Haproxy {
    folder: PathBuf,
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

    pub fn socket(&self) -> PathBuf {
        self.folder.join("api")
    }

    /// An empty folder.
    pub fn root(&self) -> PathBuf {
        self.folder.join("root")
    }

    async fn ask(&self, line: &str) -> io::Result<String> {
        let ask = async {
            let (mut stream, mut answer) = (UnixStream::connect(self.socket()).await?, String::new());
            stream.write_all(format!("{line}\n").as_bytes()).await?;
            stream.read_to_string(&mut answer).await.map(|_| answer)
        };
        timeout(LIMIT, ask).await?
    }

    pub async fn order(&self, commands: &[String]) -> io::Result<()> {
        for commands in commands.chunks(AT_ONCE) {
            let answer = self.ask(&commands.join("; ")).await?;
            tracing::debug!(?commands, answer, "told HAProxy");
        }
        Ok(())
    }

    /// The process that takes new connections, if there is one.
    pub async fn pid(&self) -> Option<i32> {
        self.ask("show info").await.ok()?.lines().find_map(|line| line.strip_prefix("Pid: ")?.parse().ok())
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

    /// Starts a process with this configuration. It takes the listeners of the last one, which ends with its last connection. After
    /// an error, that one goes on.
    pub async fn start(&self, config: &str) -> Result<(), String> {
        let (file, earlier) = (self.folder.join("haproxy.cfg"), self.pid().await);
        let start = async {
            std::fs::create_dir_all(self.root())?;
            std::fs::write(&file, config)?;
            let mut command = std::process::Command::new("haproxy");
            let path = std::env::var("PATH").unwrap_or_default() + ":/usr/local/sbin:/usr/sbin";
            command.env_clear().env("PATH", path).stdin(Stdio::null()).args(["-D", "-f"]).arg(&file);
            if let Some(pid) = earlier {
                command.arg("-x").arg(self.socket()).args(["-sf", &pid.to_string()]);
            }
            // It must not inherit the daemon's priority.
            let run = move || {
                machine::priority::step_back();
                command.output()
            };
            timeout(LIMIT, tokio::task::spawn_blocking(move || linux::threads::aside("haproxy", run)?))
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

    /// Has the process close its listeners, and end with its last connection.
    pub async fn stop(&self) {
        if let Some(pid) = self.pid().await {
            let _ = linux::wait::kill(pid, nix::libc::SIGUSR1);
        }
    }
}
