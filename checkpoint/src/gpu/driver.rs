//! The engine's side of its [helper](super::helper).

use super::helper::{self, CLAIM_LIMIT, LOCK_LIMIT};
use super::protocol::{DriverError, Request, send};
use serde::de::DeserializeOwned;
use std::io::{BufRead, BufReader, ErrorKind};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// How long any request may take, beside what it waits for by design. Without a daemon that keeps the GPUs initialized, the first one
/// takes seconds for each GPU.
const ANSWER_LIMIT: Duration = Duration::from_secs(60);
/// How long the driver may take to copy a process' GPU memory.
const COPY_LIMIT: Duration = Duration::from_mins(15);

/// Which GPUs a helper offers to processes that resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// All that it may open. This program's `$CUDA_VISIBLE_DEVICES` says nothing about a process that runs already.
    All,
    /// Those that `$CUDA_VISIBLE_DEVICES` names.
    Visible,
}

/// A running helper.
pub struct Driver {
    process: Child,
    socket: BufReader<UnixStream>,
    /// When the answer that is outstanding is due.
    due: Option<Instant>,
    /// The helper has work to do after this program, so nobody waits for it.
    stays: bool,
}

impl Driver {
    /// Starts a helper with the rights of the process `owner`.
    pub fn start(owner: i32, scope: Scope) -> Result<Driver, DriverError> {
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = Command::new(std::env::current_exe()?.with_file_name("migckpt"));
        command.args([helper::VERB, &owner.to_string()]).current_dir("/").process_group(0);
        command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs)).stderr(Stdio::null());
        if scope == Scope::All {
            command.env_remove("CUDA_VISIBLE_DEVICES");
        }
        Ok(Driver { process: command.spawn()?, socket: BufReader::new(ours), due: None, stays: false })
    }

    /// Sends a request, and waits for its answer.
    pub fn ask<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, DriverError> {
        self.begin(request)?;
        self.finish()
    }

    /// Sends a request.
    pub fn begin(&mut self, request: &Request) -> Result<(), DriverError> {
        if self.due.is_some() {
            return Err(DriverError::Silent);
        }
        let waits = match request {
            Request::Claim(_) => CLAIM_LIMIT,
            Request::Lock(_) => LOCK_LIMIT,
            Request::Checkpoint(_) | Request::Restore(..) => COPY_LIMIT,
            _ => Duration::ZERO,
        };
        send(self.socket.get_ref(), request)?;
        self.due = Some(Instant::now() + waits + ANSWER_LIMIT);
        Ok(())
    }

    /// Whether [`Driver::finish`] would return at once.
    pub fn is_ready(&self) -> bool {
        let events = linux::fd::events_now(self.socket.get_ref().as_fd(), libc::POLLIN as u16);
        events != Ok(0) || self.due.is_none_or(|due| Instant::now() > due)
    }

    /// Waits for the answer to the last request.
    pub fn finish<T: DeserializeOwned>(&mut self) -> Result<T, DriverError> {
        let left = self.due.map_or(Duration::ZERO, |due| due.saturating_duration_since(Instant::now()));
        self.socket.get_ref().set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        let mut line = String::new();
        match self.socket.read_line(&mut line) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(DriverError::Silent),
            Ok(0) | Err(_) => {
                self.due = None;
                return Err(DriverError::Helper("it has ended".into()));
            }
            Ok(_) => self.due = None,
        }
        serde_json::from_str(&line).map_err(|error| DriverError::Helper(error.to_string()))?
    }

    /// Leaves the guarded processes to the helper.
    pub fn leave_running(&mut self) {
        self.stays = true;
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.socket.get_ref().shutdown(Shutdown::Both);
        // A helper that hangs in the driver is left alone as well: the call may still end, and the process then needs it.
        if !self.stays && self.due.is_none() {
            let _ = self.process.wait();
        }
    }
}
