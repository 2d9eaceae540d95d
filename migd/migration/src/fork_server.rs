//! The fork server: a process of the daemon's that becomes shepherds.
//!
//! A program that is started maps itself, links itself, and learns the kernel's structures, each time anew. That takes
//! as much CPU time as moving a small process. The fork server has done this once, and each shepherd is a copy of it.
//!
//! ```text
//! daemon ── fork server ── shepherd (home or host; the daemon talks to it by the shepherd's own socket)
//! ```
//!
//! The fork server has one thread, and knows neither the cluster key nor any job. It ends with the daemon, or when it
//! has had nothing to do for a minute. Its shepherds go on. Without a fork server, the daemon starts `migd`.
//!
//! A new shepherd waits for a last message of the daemon's. If the daemon has given up waiting for it, it ends.
//!
//! All shepherds of a node have the same layout of memory. guest-init is therefore started as a program of its own: guests
//! with the rights of root can see the layout of their PID 1, and learn nothing about the shepherds from it.

use crate::home;
use crate::host::{HostArgs, SESSION_FD, start};
use crate::job::HomeArgs;
use anyhow::{Context, bail};
use clap::Parser;
use linux::close_range::place;
use linux::fork::{Side, fork};
use linux::{fd, vm_flags, wait};
use machine::priority;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{dup2_stdin, setsid};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use wire::local::{receive, receive_files, send, send_files, wait_readable};

/// How long the fork server waits for work before it ends.
const IDLE_LIMIT_MS: u16 = 60_000;

/// How long the fork server may take to make a shepherd. On a busy machine, that takes a while.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// The most bytes that `ps` shows of a shepherd's command line.
const TITLE_ROOM: usize = 1024;

/// An order of the daemon's: make a shepherd.
#[derive(Debug, Serialize, Deserialize)]
struct Order {
    /// The words of its command line, from `migd` on.
    words: Vec<String>,
    /// Number of descriptors that follow: a socket on which the shepherd answers, and the connection of its session.
    files: usize,
}

/// The daemon's handle of a fork server. The fork server ends when this is dropped.
#[derive(Debug)]
pub struct ForkServer(UnixStream);

/// The last message to a new shepherd.
#[derive(Debug, Serialize, Deserialize)]
struct Begin;

impl ForkServer {
    /// Starts a fork server. The caller is to wait for the end of the process.
    pub fn start() -> io::Result<(ForkServer, Child)> {
        let (ours, theirs) = UnixStream::pair()?;
        let room = ".".repeat(TITLE_ROOM);
        let words = ["shepherd", "fork-server", &room];
        let mut command = Command::new("/proc/self/exe");
        command.arg0("migd").args(words).stdin(Stdio::from(OwnedFd::from(theirs)));
        Ok((ForkServer(ours), command.spawn()?))
    }

    /// Makes a shepherd, with the words of its command line from `migd` on. Returns its PID. After an error no shepherd
    /// was made, and the fork server is of no more use.
    pub fn fork(&self, words: &[&str], session: Option<&TcpStream>) -> io::Result<i32> {
        let words = words.iter().map(|word| word.to_string()).collect();
        let (ours, theirs) = UnixStream::pair()?;
        let files: Vec<BorrowedFd<'_>> =
            std::iter::once(theirs.as_fd()).chain(session.map(AsFd::as_fd)).collect();
        send(&self.0, &Order { words, files: files.len() })?;
        send_files(&self.0, &files)?;
        drop(theirs);
        let pid = receive(&ours, Some(ANSWER_LIMIT))?.ok_or(io::ErrorKind::BrokenPipe)?;
        // The shepherd does nothing before this message. So none is left over if it was not waited for.
        send(&ours, &Begin)?;
        Ok(pid)
    }
}

/// `migd shepherd fork-server`.
#[derive(Debug, clap::Args)]
pub struct ForkServerArgs {
    /// Room for the command lines of the shepherds, which `ps` is to show.
    room: String,
}

/// The command line of a shepherd.
#[derive(Parser)]
#[command(no_binary_name = true)]
struct Line {
    #[command(subcommand)]
    role: Role,
}

#[derive(clap::Subcommand)]
enum Role {
    Home(HomeArgs),
    Host(HostArgs),
}

/// Runs the fork server, and each of the shepherds that it becomes.
pub fn main() -> anyhow::Result<()> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let null = File::options().read(true).write(true).open("/dev/null").context("cannot open /dev/null")?;
    dup2_stdin(&null).context("cannot let go of standard input")?;
    // Nothing else may get the number that a shepherd's session needs.
    let above = fd::own(fcntl(&null, FcntlArg::F_DUPFD_CLOEXEC(SESSION_FD + 1))?);
    drop(null);
    place(above.as_raw_fd(), SESSION_FD, true)?;
    drop(above);
    crate::title::set(&["migd", "fork-server"])?;
    vm_flags::prepare();
    linux::bpf::files::prepare();
    let Some((words, session)) = await_order(socket)? else { return Ok(()) };
    // A shepherd gets a session of its own, as one that is started does.
    setsid()?;
    priority::raise();
    let shown: Vec<&str> = words.iter().map(String::as_str).collect();
    if let Err(error) = crate::title::set(&shown) {
        tracing::debug!(%error, "the shepherd is shown as the fork server");
    }
    match session {
        Some(session) => place(session.as_raw_fd(), SESSION_FD, true)?,
        None => drop(fd::own(SESSION_FD)),
    }
    match Line::try_parse_from(&words[2..])?.role {
        Role::Home(args) => home::main(args),
        Role::Host(args) => start::main(args),
    }
}

type Task = (Vec<String>, Option<OwnedFd>);

/// Waits for orders, and returns in each process that is made for one. `None`: the fork server has nothing more to do.
fn await_order(socket: UnixStream) -> anyhow::Result<Option<Task>> {
    let mut ends = SigSet::empty();
    ends.add(Signal::SIGCHLD);
    ends.thread_block()?;
    let children = SignalFd::with_flags(&ends, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    loop {
        let mut ready = [
            PollFd::new(socket.as_fd(), PollFlags::POLLIN),
            PollFd::new(children.as_fd(), PollFlags::POLLIN),
        ];
        match poll(&mut ready, IDLE_LIMIT_MS) {
            Ok(0) => return Ok(None),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno).context("poll"),
        }
        while let Ok(Some(_)) = children.read_signal() {}
        reap();
        if !wait_readable(&socket, Some(Duration::ZERO))? {
            continue;
        }
        let Some(Order { words, files }) = receive(&socket, None)? else { return Ok(None) };
        let mut files = receive_files(&socket, files)?.into_iter();
        let (Some(daemon), true) = (files.next(), words.len() > 2) else { bail!("half an order") };
        if linux::next_pid::unchosen(|| fork(0, None)).context("cannot make a shepherd")? == Side::Child {
            ends.thread_unblock()?;
            let daemon = UnixStream::from(daemon);
            send(&daemon, &(std::process::id() as i32)).context("the daemon does not wait any more")?;
            let begins = receive::<Begin>(&daemon, Some(ANSWER_LIMIT))?;
            return Ok(begins.map(|Begin| (words, files.next())));
        }
    }
}

/// Takes the ends of shepherds.
fn reap() {
    while let Ok(Some((pid, status))) = wait::any_child(0) {
        if status != 0 {
            tracing::error!(%pid, status, "a shepherd ended badly");
        }
    }
}
