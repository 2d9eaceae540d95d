//! Starts a process of a user. All that it does with the user's paths, it does itself and with the user's rights, so a file server
//! that hangs holds up no other job.

use super::group::Group;
use crate::link::Owner;
use linux::close_range::{close_range, place};
use linux::fork::{Side, exit_now, fork};
use nix::fcntl::OFlag;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid};
use queue_api::{Exit, Text};
use std::ffi::{OsStr, OsString};
use std::fs::{DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, ExitStatus};
use tokio::net::unix::pipe::Receiver;

/// The descriptor on which a new process tells why it has not got to its program.
const FAILURES: i32 = 3;
/// The signal at which a process at the [`gate`] goes on.
pub const GO: Signal = Signal::SIGUSR1;

/// One of a process' standard streams.
pub enum Stream {
    /// A file, which is opened with these flags.
    File(PathBuf, OFlag),
    Open(OwnedFd),
    /// The same open file as the stream before.
    Same,
}

impl Stream {
    pub fn null() -> Stream {
        Stream::File("/dev/null".into(), OFlag::O_RDWR)
    }
}

/// A process that is to be started.
pub struct Plan<'a> {
    pub owner: &'a Owner,
    pub group: Option<&'a Group>,
    pub command: Command,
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

/// A command with these words and only these variables, of which later ones count. `is_gated`: see [`gate`].
pub fn command<'a>(words: &[&OsStr], variables: impl Iterator<Item = &'a Text>, is_gated: bool) -> Command {
    let gate = ["queue", "gate", "--"].iter().filter(|_| is_gated);
    let mut command = Command::new(if is_gated {
        api::beside("migd").into_os_string()
    } else {
        words.first().copied().unwrap_or_default().into()
    });
    command.args(gate).args(words.iter().skip((!is_gated).into())).env_clear();
    for variable in variables {
        if let Some(at) = variable.0.iter().position(|byte| *byte == b'=') {
            command.env(OsStr::from_bytes(&variable.0[..at]), OsStr::from_bytes(&variable.0[at + 1..]));
        }
    }
    command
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
    status_after(&error).into()
}

/// The status of a shell that cannot run a program.
fn status_after(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }
}

fn because<T, E: Into<io::Error>>(result: Result<T, E>, what: impl FnOnce() -> String) -> Result<T, String> {
    result.map_err(|error| format!("{}: {}", what(), error.into()))
}

impl Plan<'_> {
    /// Starts the process. It leads a session.
    pub fn spawn(self) -> io::Result<Child> {
        let (failures, writer) = nix::unistd::pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
        match fork(0, None)? {
            Side::Child => self.become_it(&writer),
            Side::Parent(pid) => {
                let ended = linux::fd::pidfd_open(pid)
                    .map_err(io::Error::from)
                    .and_then(Receiver::from_owned_fd_unchecked);
                let give_up = |_: &io::Error| {
                    _ = linux::wait::kill(pid, libc::SIGKILL).and_then(|()| linux::wait::child(pid))
                };
                Ok(Child { pid, ended: ended.inspect_err(give_up)?, failures: failures.into(), end: None })
            }
        }
    }

    /// The child's side. Nothing is dropped, as its descriptors are closed by their numbers.
    fn become_it(self, failures: &OwnedFd) -> ! {
        let mut plan = std::mem::ManuallyDrop::new(self);
        let (why, status, fd) =
            match because(plan.leave_root(failures), || "cannot become a process of its user".into()) {
                Err(why) => (why, 1, failures.as_raw_fd()),
                Ok(()) => match plan.open_files() {
                    Err(why) => (why, 1, FAILURES),
                    Ok(()) => {
                        let error = plan.command.exec();
                        (
                            format!("cannot run {}: {error}", plan.command.get_program().display()),
                            status_after(&error),
                            FAILURES,
                        )
                    }
                },
            };
        let _ = File::from(linux::fd::own(fd)).write_all(why.as_bytes());
        let _ = writeln!(io::stderr(), "mosq: {why}");
        exit_now(status.into())
    }

    fn leave_root(&self, failures: &OwnedFd) -> io::Result<()> {
        self.group.map(Group::enter).transpose()?;
        nix::unistd::setsid()?;
        linux::sched::set_nice(0, 0)?;
        for (number, stream) in (0..).zip(&self.streams) {
            if let Stream::Open(open) = stream {
                place(open.as_raw_fd(), number, false)?;
            }
        }
        if self.has_terminal {
            linux::pty::control(io::stdin().as_fd())?;
            nix::unistd::fchown(io::stdin(), Some(self.owner.uid.into()), None)?;
        }
        if self.is_folder_closed {
            std::env::set_current_dir(self.folder)?;
        }
        place(failures.as_raw_fd(), FAILURES, true)?;
        for &(resource, soft) in &self.owner.limits {
            let (_, hard) = linux::rlimit::get(0, resource)?;
            linux::rlimit::set(0, resource, soft.min(hard), hard)?;
        }
        let (uid, gid) = (Uid::from_raw(self.owner.uid), Gid::from_raw(self.owner.gid));
        nix::unistd::setgroups(&self.owner.groups.iter().map(|gid| Gid::from_raw(*gid)).collect::<Vec<_>>())?;
        nix::unistd::setresgid(gid, gid, gid)?;
        nix::unistd::setresuid(uid, uid, uid)?;
        Ok(close_range(FAILURES as u32 + 1, u32::MAX)?)
    }

    fn open_files(&self) -> Result<(), String> {
        if !self.is_folder_closed {
            because(std::env::set_current_dir(self.folder), || {
                format!("cannot enter {}", self.folder.display())
            })?;
        }
        for &(path, contents) in &self.makes {
            let made = match contents {
                None => DirBuilder::new().mode(0o700).create(path),
                Some(bytes) => File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o700)
                    .open(path)
                    .and_then(|mut file| file.write_all(bytes)),
            };
            because(made, || format!("cannot make {}", path.display()))?;
        }
        nix::sys::stat::umask(Mode::from_bits_truncate(self.umask));
        // The outputs come first, so that they can tell of a missing input.
        for number in [1, 2, 0] {
            let placed = match &self.streams[number as usize] {
                Stream::Open(_) => Ok(()),
                Stream::Same => place(number - 1, number, false),
                Stream::File(path, flags) => {
                    let opened =
                        nix::fcntl::open(path, *flags | OFlag::O_NOCTTY, Mode::from_bits_truncate(0o666));
                    place(
                        because(opened, || format!("cannot open {}", path.display()))?.as_raw_fd(),
                        number,
                        false,
                    )
                }
            };
            because(placed, || "cannot set its streams".into())?;
        }
        Ok(())
    }
}

/// A process that was started. It has to be waited for.
pub struct Child {
    pub pid: i32,
    /// Its pidfd, of which only the readiness is used.
    ended: Receiver,
    failures: File,
    end: Option<ChildEnd>,
}

/// How a process has ended.
#[derive(Debug, Clone)]
pub struct ChildEnd {
    pub exit: Exit,
    /// The peak of the largest process among it and its descendants, bytes.
    pub peak_bytes: u64,
    /// Why it has not got to its program.
    pub failure: Option<String>,
}

impl Child {
    /// Waits for its end. This can be called again.
    pub async fn wait(&mut self) -> ChildEnd {
        if let Some(end) = &self.end {
            return end.clone();
        }
        let _ = self.ended.readable().await;
        let (status, peak_bytes) = linux::wait::ended_child(self.pid).unwrap_or((libc::SIGKILL, 0));
        let status = ExitStatus::from_raw(status);
        let exit = status
            .code()
            .map_or_else(|| Exit::Signal(status.signal().unwrap_or(0) as u8), |code| Exit::Code(code as u8));
        let mut failure = String::new();
        if !status.success() {
            let _ = self.failures.read_to_string(&mut failure);
        }
        self.end
            .insert(ChildEnd { exit, peak_bytes, failure: Some(failure).filter(|why| !why.is_empty()) })
            .clone()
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
