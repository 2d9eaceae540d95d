//! A `migckpt` that hands a job over or takes it, with the rights of the job's owner ([`migration::transfer::handover`]).

use migration::transfer::handover::Terms;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{ExitStatus, Stdio};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use wire::control::Owner;
use wire::local;

/// The most bytes of its lines that are read.
const MOST_TOLD: u64 = 16 << 10;

/// The connection to the command, which is its standard input and error. Dropping this calls the change off.
pub struct Migckpt {
    lines: BufReader<tokio::io::Take<UnixStream>>,
    line: Vec<u8>,
    reasons: Vec<String>,
}

/// The command with these words.
pub fn command(owner: &Owner, words: &[&str]) -> std::process::Command {
    let mut command = std::process::Command::new(api::beside("migckpt"));
    command.args(words).env_clear().current_dir("/");
    linux::fork::in_own_session(&mut command);
    linux::fork::as_user(&mut command, owner.uid, owner.gid, &owner.groups);
    command
}

/// Starts the command.
pub fn start(owner: &Owner, words: &[&str], stdout: Stdio) -> Result<(Child, UnixStream), String> {
    let start = || {
        let (ours, theirs) = UnixStream::pair()?;
        let theirs = OwnedFd::from(theirs.into_std()?);
        let mut command = Command::from(command(owner, words));
        command.stdin(theirs.try_clone()?).stdout(stdout).stderr(theirs);
        Ok((command.spawn()?, ours))
    };
    start().map_err(|error: io::Error| format!("migckpt does not start: {error}"))
}

impl Migckpt {
    /// Gives a command that has started what it needs.
    pub fn brief(socket: UnixStream, connections: Vec<TcpStream>, terms: &Terms) -> Result<Migckpt, String> {
        let brief = || {
            let socket = socket.into_std()?;
            let files = Vec::from_iter(connections.iter().map(AsFd::as_fd));
            // The socket has room for both. A command that has ended tells why.
            let _ = local::send_files(&socket, &files).and_then(|()| local::send(&socket, terms));
            UnixStream::from_std(socket)
        };
        let socket = brief().map_err(|error| format!("migckpt cannot be reached: {error}"))?;
        Ok(Migckpt { lines: BufReader::new(socket.take(MOST_TOLD)), line: Vec::new(), reasons: Vec::new() })
    }

    /// Waits for the line that begins with a word, and returns its rest. `None`: the command has ended. This can be called again.
    pub async fn expect(&mut self, word: &str) -> Option<String> {
        while self.lines.read_until(b'\n', &mut self.line).await.is_ok_and(|read| read > 0) {
            let line = String::from_utf8_lossy_owned(std::mem::take(&mut self.line));
            if let Some(rest) = line.strip_prefix(word) {
                return Some(rest.trim().into());
            }
            self.reasons.extend(line.trim_end().strip_prefix("  why:  ").map(String::from));
        }
        None
    }

    /// Lets the command go on, or calls the change off. Its end tells if it has not listened.
    pub async fn answer(&mut self, goes_on: bool) {
        let socket = self.lines.get_mut().get_mut();
        let _ = if goes_on { socket.write_all(b"\n").await } else { socket.shutdown().await };
    }

    /// The reasons for which it has ended.
    pub fn why(&self, status: Option<ExitStatus>) -> String {
        match (&self.reasons[..], status) {
            ([], Some(status)) => format!("migckpt has ended with {status}"),
            ([], None) => "migckpt has ended too early".into(),
            (reasons, _) => reasons.join("; "),
        }
    }
}
