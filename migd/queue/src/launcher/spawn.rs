//! Starts a process of a user. All that it does with the user's paths, it does itself and with the user's rights, so a file server
//! that hangs holds up no other job.

use super::escapees::{self, Tag};
use super::group::Group;
use crate::link::Owner;
use linux::spawn::{Spawn, Spawned};
use nix::fcntl::OFlag;
use nix::sys::signal::{SigSet, Signal};
use queue_api::variables::OWN_PID;
use queue_api::{Exit, Text};
use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, ExitStatus};
use tokio::net::unix::pipe::Receiver;

/// The signal at which a process at the [`gate`] goes on.
pub const GO: Signal = Signal::SIGUSR1;

/// One of a process' standard streams.
#[derive(Default)]
pub enum Stream {
    #[default]
    Null,
    /// A file, which is opened with these flags.
    File(PathBuf, OFlag),
    Open(OwnedFd),
    /// The same open file as the stream before.
    Same,
}

/// A process that is to be started.
pub struct Plan<'a> {
    pub owner: &'a Owner,
    pub group: Option<&'a Group>,
    /// A restored process has the one that it had.
    pub tag: Option<Tag>,
    pub words: Vec<&'a OsStr>,
    /// Of several with one name, the last counts.
    pub variables: Vec<&'a Text>,
    /// It waits at the [`gate`] before it runs its words.
    pub waits_for_move: bool,
    pub folder: &'a Path,
    /// The folder is entered with root's rights.
    pub is_folder_closed: bool,
    pub umask: u32,
    pub streams: [Stream; 3],
    /// Its standard input is its controlling terminal.
    pub has_terminal: bool,
    /// Files that it makes first: with these contents, or else as folders.
    pub makes: Vec<(&'a Path, Option<&'a [u8]>)>,
}

/// Carries out `migd queue gate`: waits until this process has been moved to its node, and runs the command there.
pub fn gate(words: &[OsString]) -> ExitCode {
    let signals = SigSet::from(GO);
    // The launcher takes the stop for the sign that the signal can be sent.
    let waited = signals
        .thread_block()
        .and_then(|()| nix::sys::signal::raise(Signal::SIGSTOP))
        .and_then(|()| signals.wait());
    let error = match waited.and_then(|_| signals.thread_unblock()) {
        Ok(()) => Command::new(&words[0]).args(&words[1..]).exec(),
        Err(errno) => errno.into(),
    };
    eprintln!("mosq: cannot run {}: {error}", words[0].display());
    if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }.into()
}

impl<'a> Plan<'a> {
    /// A command without variables, input and output.
    pub fn of(owner: &'a Owner, words: impl IntoIterator<Item = &'a OsStr>, folder: &'a Path) -> Plan<'a> {
        Plan {
            owner,
            group: None,
            tag: None,
            words: words.into_iter().collect(),
            variables: Vec::new(),
            waits_for_move: false,
            folder,
            is_folder_closed: false,
            umask: 0o077,
            streams: Default::default(),
            has_terminal: false,
            makes: Vec::new(),
        }
    }

    fn calls(&self) -> io::Result<Spawn> {
        let mut calls = Spawn::default();
        self.group
            .iter()
            .flat_map(|group| &group.entrances)
            .for_each(|file| _ = calls.enter_group(file.as_fd()));
        calls.begin_session();
        for (number, stream) in (0..).zip(&self.streams) {
            if let Stream::Open(open) = stream {
                // A program may open `/dev/stdout`.
                nix::unistd::fchown(open, Some(self.owner.uid.into()), None)?;
                calls.copy(open.as_raw_fd(), number);
            }
        }
        if self.has_terminal {
            calls.take_terminal();
        }
        for (resource, soft) in
            self.owner.limits.iter().copied().chain(self.tag.map(|tag| (libc::RLIMIT_LOCKS, tag.0)))
        {
            let (_, hard) = linux::rlimit::get(0, resource)?;
            calls.limit(resource, soft.min(hard), hard);
        }
        let Owner { uid, gid, groups, .. } = self.owner;
        match self.is_folder_closed {
            true => calls.enter_folder(self.folder).become_user(*uid, *gid, groups),
            false => calls.become_user(*uid, *gid, groups).enter_folder(self.folder),
        };
        self.makes.iter().for_each(|(path, contents)| _ = calls.make(path, *contents));
        calls.umask(self.umask);
        // The outputs come first, so that they can tell of a missing input.
        for number in [1, 2, 0] {
            match &self.streams[number as usize] {
                Stream::Open(_) => continue,
                Stream::Same => calls.copy(number - 1, number),
                Stream::Null => calls.open("/dev/null".as_ref(), libc::O_RDWR, number),
                Stream::File(path, flags) => calls.open(path, flags.bits(), number),
            };
        }
        Ok(calls)
    }

    /// Starts the process. It leads a session.
    pub fn spawn(self) -> io::Result<Child> {
        let (mut names, migd) =
            (HashSet::with_capacity(self.variables.len()), self.waits_for_move.then(|| api::beside("migd")));
        let variables = self.variables.iter().rev().map(|variable| &variable.0[..]);
        let mut variables: Vec<&[u8]> =
            variables.filter(|variable| names.insert(variable.split(|byte| *byte == b'=').next())).collect();
        variables.reverse();
        let mut calls = self.calls()?;
        if let Some(at) = variables.iter().position(|variable| *variable == OWN_PID.as_bytes()) {
            variables.remove(at);
            calls.tell_pid(OWN_PID);
        }
        let gate =
            migd.iter().flat_map(|migd| [migd.as_os_str(), "queue".as_ref(), "gate".as_ref(), "--".as_ref()]);
        let (spawned, pidfd) =
            calls.start(&Vec::from_iter(gate.chain(self.words.iter().copied())), &variables)?;
        match Receiver::from_owned_fd_unchecked(pidfd) {
            Ok(ended) => {
                escapees::note_start(spawned.pid);
                Ok(Child { pid: spawned.pid, ended, spawned: Some(spawned), end: ChildEnd::KILLED })
            }
            Err(error) => {
                let _ = linux::wait::kill(spawned.pid, libc::SIGKILL).and_then(|()| spawned.wait());
                Err(error)
            }
        }
    }
}

/// A process that was started. It has to be waited for.
pub struct Child {
    pub pid: i32,
    /// Its pidfd, of which only the readiness is used.
    ended: Receiver,
    /// Absent: it has been waited for, and has had this end.
    spawned: Option<Spawned>,
    end: ChildEnd,
}

/// How a process has ended.
#[derive(Debug, Clone)]
pub struct ChildEnd {
    pub exit: Exit,
    /// Why it has not got to its program.
    pub failure: Option<String>,
    /// That failure is the node's, and not of a path that the user has named.
    pub is_nodes_fault: bool,
}

impl ChildEnd {
    const KILLED: ChildEnd =
        ChildEnd { exit: Exit::Signal(libc::SIGKILL as u8), failure: None, is_nodes_fault: false };
}

impl Drop for Child {
    /// One that nobody waits for any more is collected as an orphan.
    fn drop(&mut self) {
        if self.spawned.is_some() {
            escapees::note_end(self.pid);
        }
    }
}

impl Child {
    /// Waits for its end. This can be called again.
    pub async fn wait(&mut self) -> ChildEnd {
        if self.spawned.is_some() {
            let _ = self.ended.readable().await;
            escapees::note_end(self.pid);
        }
        if let Some(Ok((status, failure))) = self.spawned.take().map(Spawned::wait) {
            let status = ExitStatus::from_raw(status);
            let exit = status.code().map_or_else(
                || Exit::Signal(status.signal().unwrap_or(0) as u8),
                |code| Exit::Code(code as u8),
            );
            self.end = ChildEnd {
                exit,
                is_nodes_fault: failure.as_ref().is_some_and(|failure| !failure.is_of_users_path),
                failure: failure.map(|failure| format!("{}: {}", failure.what, failure.errno.desc())),
            };
        }
        self.end.clone()
    }

    /// Signals it, unless it has been waited for.
    pub fn signal(&self, signal: i32) {
        let _ = linux::fd::pidfd_send_signal(self.ended.as_fd(), signal);
    }

    /// Waits until it stands at the [`gate`]. Returns whether it has got there.
    pub async fn reach_gate(&self) -> bool {
        use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
        let flags =
            WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        for round in 1.. {
            match waitid(Id::PIDFd(self.ended.as_fd()), flags) {
                Ok(WaitStatus::StillAlive) => {
                    tokio::time::sleep(std::time::Duration::from_millis(round.min(100))).await
                }
                Ok(WaitStatus::Stopped(..)) => {
                    return linux::fd::pidfd_send_signal(self.ended.as_fd(), libc::SIGCONT).is_ok();
                }
                _ => break,
            }
        }
        false
    }
}
