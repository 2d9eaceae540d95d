//! A `migckpt` that hands a job over or takes it, with the rights of the job's owner ([`checkpoint::cli::handover`]).

use checkpoint::cli::handover::GO;
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use wire::control::Owner;

/// The most bytes of its reasons that are read.
const MOST_TOLD: usize = 4096;

/// The command. It goes on when this is dropped.
pub struct Migckpt {
    pub pid: i32,
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// Its standard error. That is no pipe, as a restore outlives the daemon.
    told: File,
}

impl Migckpt {
    pub fn start(owner: &Owner, words: impl IntoIterator<Item = OsString>) -> io::Result<Migckpt> {
        let told = File::from(memfd_create("migckpt", MFdFlags::MFD_CLOEXEC)?);
        let mut command = Command::new(api::beside("migckpt"));
        command.args(words).env_clear().current_dir("/");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(told.try_clone()?);
        linux::fork::in_own_session(command.as_std_mut());
        linux::fork::as_user(command.as_std_mut(), owner.uid, owner.gid, &owner.groups);
        let mut child = command.spawn()?;
        let (pid, out) = child.id().zip(child.stdout.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        Ok(Migckpt { pid: pid as i32, child, lines: BufReader::new(out).lines(), told })
    }

    /// Waits for its next line. An error has the reasons for which it has ended instead.
    pub async fn expect(&mut self, word: &str) -> Result<(), String> {
        match self.lines.next_line().await {
            Ok(Some(line)) if line == word => Ok(()),
            _ => self.end().await.and(Err("migckpt has ended too early".into())),
        }
    }

    pub async fn go(&mut self) {
        if let Some(input) = &mut self.child.stdin {
            // Its end tells why it has not listened.
            let _ = input.write_all(format!("{GO}\n").as_bytes()).await;
        }
    }

    /// Closes its input, and waits for its end. An error has its reasons.
    pub async fn end(&mut self) -> Result<(), String> {
        let status = self.child.wait().await.map_err(|error| error.to_string())?;
        if status.success() {
            return Ok(());
        }
        let mut bytes = vec![0; MOST_TOLD];
        let length = self.told.read_at(&mut bytes, 0).unwrap_or(0);
        let text = String::from_utf8_lossy(&bytes[..length]);
        let reasons = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("  why:  ")));
        Err(if reasons.is_empty() { format!("migckpt has ended with {status}") } else { reasons.join("; ") })
    }
}
