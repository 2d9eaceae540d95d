//! `migd shepherd guest-init`: makes the sandbox, and is its PID 1.
//!
//! PID 1 has no descriptors but its socket, its log, the sandbox's `/proc`, the counter of its PIDs and what it opens for
//! guests, as guests with the rights of root can reach all of them in `/proc/1/fd`.

use super::ancestors::Ancestors;
use super::expected::{self, Expected};
use super::files::{self, Objects, Offered};
use super::first::{self, First};
use super::guard::Guard;
use super::mounts::{self, Stage};
use super::numbering::Numbering;
use super::protocol::{Command, Member, Report};
use super::{namespaces, write_back};
use anyhow::{Context, Result, bail};
use linux::close_range::close_range;
use linux::fork::{Side, fork};
use linux::proc::status::CredsImage;
use linux::rights::Rights;
use linux::wait;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{dup2_stdin, dup2_stdout, setsid};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;
use wire::local;
use wire::sandbox::{ProcessIds, SandboxEvent, Setup};

/// How many changes of state are taken in one go, so that commands are not kept waiting.
const REAP_BATCH: usize = 256;

/// The descriptors for which PID 1 makes room before guests come.
const TABLE_SIZE: i32 = 4096;

/// Runs guest-init, and PID 1. Standard input is the shepherd's socket, standard output is `/dev/fuse`. Must
/// be called while the process has one thread.
pub fn main() -> Result<()> {
    // The shepherd must not leave this process behind, so this comes before anything can fail.
    set_pdeathsig(Signal::SIGKILL).context("cannot ask to die with the shepherd")?;
    // Guests with the rights of root can reach the files of PID 1, so it gets none by chance.
    close_range(3, u32::MAX).context("cannot close what it was not given")?;
    let socket = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    let device = std::io::stdout().as_fd().try_clone_to_owned()?;
    let null = File::options().read(true).write(true).open("/dev/null").context("cannot open /dev/null")?;
    dup2_stdin(&null).context("cannot let go of standard input")?;
    dup2_stdout(&null).context("cannot let go of standard output")?;
    drop(null);
    let result = make(device).and_then(|(side, stage, guard)| match side {
        Side::Parent(init) => Ok(Some((init, guard))),
        Side::Child => {
            drop(guard);
            serve(&socket, &stage).map(|()| None)
        }
    });
    match result {
        Ok(None) => Ok(()),
        Ok(Some((init, guard))) => {
            // If the shepherd is gone, so is PID 1 soon.
            let _ = local::send(&socket, &Report::Init(init));
            // The socket has to close when PID 1 ends.
            drop(socket);
            guard.watch(init)
        }
        Err(error) => {
            let _ = local::send(&socket, &Report::Error(format!("{error:#}")));
            Err(error)
        }
    }
}

/// Makes the namespaces, mounts home's tree, and makes PID 1.
fn make(device: OwnedFd) -> Result<(Side, Stage, Guard)> {
    namespaces::enter()?;
    let stage = mounts::prepare(device.as_fd())?;
    let guard = Guard::of(&stage)?;
    let side = fork(libc::CLONE_NEWPID, None).context("cannot make a PID namespace")?;
    Ok((side, stage, guard))
}

/// Is PID 1: makes what is the same in every sandbox, and waits until the shepherd knows who comes.
fn serve(socket: &UnixStream, stage: &Stage) -> Result<()> {
    set_pdeathsig(Signal::SIGKILL).context("cannot ask to die with guest-init")?;
    // The guest's group then has a parent in its session but outside of the group. So it is not orphaned,
    // and SIGTSTP stops it (setpgid(2), "orphaned process group").
    setsid().context("cannot make a session")?;
    let mut numbering = mounts::furnish(stage)?;
    let setup = match local::receive(socket, None).context("waiting for the set-up")? {
        Some(Command::Setup(setup)) => setup,
        Some(_) => bail!("the shepherd's first message is not the set-up"),
        None => return Ok(()),
    };
    namespaces::settle(&setup)?;
    let mut first = None;
    if setup.root.pid == 1 {
        drop(numbering);
        let (guest, inner) = first::split(socket, stage, &setup)?;
        (first, numbering) = (Some(guest), inner);
    }
    mounts::enter(stage, &mut numbering, &setup)?;
    Init { first, ..Init::start(socket, setup, numbering)? }.run()
}

/// Mounts shared folders. Their servers may refuse root, so PID 1 and the tasks that it makes open the guests' files as their user.
fn use_folders(paths: &[PathBuf], mounts: &[OwnedFd], user: &CredsImage) -> Result<()> {
    paths.iter().zip(mounts).try_for_each(|(path, mount)| mounts::cover(path, mount.as_fd()))?;
    Rights::of(user).open_files_as().context("cannot take the user's ids")?;
    set_pdeathsig(Signal::SIGKILL).context("cannot ask to die with guest-init")
}

/// PID 1 of the sandbox.
struct Init<'a> {
    socket: &'a UnixStream,
    setup: Setup,
    numbering: Numbering,
    children: SignalFd,
    /// PIDs of the guests whose parent is PID 1 or an ancestor.
    tops: Vec<i32>,
    ancestors: Option<Ancestors>,
    /// The process that is to become a guest with PID 1, until it is expected.
    first: Option<First>,
    /// Processes that exist before the rest of their state is known.
    expected: Vec<Expected>,
    /// The objects from which the guests' descriptors and mappings are made.
    objects: Objects,
    /// Files that a guest is to take from here.
    opened: Vec<OwnedFd>,
    /// Files that several guests are to take from here.
    offered: Option<Offered>,
    /// Stays open for `/dev/tty`: home forgets an open file when its last user has closed it.
    _terminal: Option<OwnedFd>,
}

impl<'a> Init<'a> {
    fn start(socket: &'a UnixStream, setup: Setup, numbering: Numbering) -> Result<Init<'a>> {
        nix::sys::stat::umask(nix::sys::stat::Mode::empty());
        files::raise_limit()?;
        // A table of descriptors that grows beside a second thread waits for an RCU grace period, 10 ms of a freeze
        // (`expand_fdtable`, fs/file.c). If the limit is lower, the table stays small.
        let _ = fcntl(socket, FcntlArg::F_DUPFD_CLOEXEC(TABLE_SIZE - 1)).and_then(nix::unistd::close);
        let set = SigSet::from(Signal::SIGCHLD);
        sigprocmask(SigmaskHow::SIG_BLOCK, Some(&set), None).context("cannot block SIGCHLD")?;
        let children = SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
            .context("cannot listen for SIGCHLD")?;
        let terminal = setup.terminal.as_ref().and_then(|_| {
            let flags = OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
            nix::fcntl::open("/dev/tty", flags, nix::sys::stat::Mode::empty())
                .inspect_err(|error| tracing::warn!(%error, "the guest's terminal cannot be opened"))
                .ok()
        });
        Ok(Init {
            socket,
            setup,
            numbering,
            children,
            tops: Vec::new(),
            ancestors: None,
            first: None,
            expected: Vec::new(),
            objects: Objects::new(),
            opened: Vec::new(),
            offered: None,
            _terminal: terminal,
        })
    }

    fn run(mut self) -> Result<()> {
        self.report(&Report::Done)?;
        let mut more = false;
        loop {
            let (pause_ms, wants_pids) = self.numbering.look();
            if wants_pids {
                self.report(&Report::Event(SandboxEvent::WantsPids))?;
            }
            let limit = if more { PollTimeout::ZERO } else { PollTimeout::from(pause_ms) };
            // Without ancestors, the socket is polled twice.
            let of_ancestors = self.ancestors.as_ref().map_or(self.socket.as_fd(), Ancestors::as_fd);
            let mut ready = [
                PollFd::new(self.socket.as_fd(), PollFlags::POLLIN),
                PollFd::new(self.children.as_fd(), PollFlags::POLLIN),
                PollFd::new(of_ancestors, PollFlags::POLLIN),
            ];
            match poll(&mut ready, limit) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno).context("poll"),
            }
            let [command, child, end] = ready.map(|fd| fd.any().unwrap_or(true));
            if end && let Some(ancestors) = &mut self.ancestors {
                match ancestors.ends() {
                    Some(ends) => self.tell_ends(ends)?,
                    // Their end of the pipe would be found readable for ever.
                    None => self.ancestors = None,
                }
            }
            if child || more {
                // One reading takes one signal; SIGCHLD does not queue, so there is only one.
                let _ = self.children.read_signal();
                more = self.reap()?;
            }
            if command && !self.obey()? {
                return Ok(());
            }
        }
    }

    fn report(&self, report: &Report) -> Result<()> {
        local::send(self.socket, report).context("cannot report to the shepherd")
    }

    fn answer(&self, done: Result<Report>) -> Result<()> {
        self.report(&done.unwrap_or_else(|error| Report::Error(format!("{error:#}"))))
    }

    /// Carries out one command; `false`: PID 1 is to end.
    fn obey(&mut self) -> Result<bool> {
        let command = match local::receive(self.socket, Some(Duration::ZERO)) {
            Ok(Some(command)) => command,
            Ok(None) => return Ok(false),
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => return Ok(true),
            Err(error) => return Err(error).context("cannot hear the shepherd"),
        };
        match command {
            Command::Objects(keys) => {
                let files = local::receive_files(self.socket, keys.len());
                let given = files.context("cannot receive the guests' memory").map(|files| {
                    let numbers = files.iter().map(AsRawFd::as_raw_fd).collect();
                    self.objects = keys.into_iter().zip(files).collect();
                    Report::Open(numbers)
                });
                self.answer(given)?;
            }
            Command::Folders(paths, user) => {
                let mounts =
                    local::receive_files(self.socket, paths.len()).context("cannot receive the mounts");
                let mounted = mounts.and_then(|mounts| use_folders(&paths, &mounts, &user));
                self.answer(mounted.map(|()| Report::Done))?;
            }
            Command::Pids(blocks) => self
                .numbering
                .add(blocks)
                .into_iter()
                .try_for_each(|event| self.report(&Report::Event(event)))?,
            Command::Adopt { pid } => self.tops.push(pid),
            Command::Rename { host, domain } => {
                if let Err(error) = namespaces::name(&host, &domain) {
                    tracing::warn!("the guests see an old name of their home: {error:#}");
                }
            }
            Command::Terminals(terminals) => {
                if let Err(error) = mounts::name_terminals(&self.setup, &terminals) {
                    tracing::warn!("the guests see other names of their terminals: {error:#}");
                }
            }
            Command::Hide { pid } => {
                if let Err(error) = mounts::hide(pid) {
                    tracing::debug!("the guests see who keeps their memory: {error:#}");
                }
            }
            Command::ReplaceParent { pid } => {
                if let Some(ancestors) = &mut self.ancestors {
                    let ends = ancestors.replace_parent(pid);
                    self.tell_ends(ends)?;
                }
            }
            Command::Open(wanted, owner) => {
                let opened = files::open_all(&wanted, owner, &self.setup, &self.objects).map(|opened| {
                    self.opened = opened;
                    Report::Open(self.opened.iter().map(AsRawFd::as_raw_fd).collect())
                });
                self.answer(opened)?;
            }
            Command::Share(members) => {
                let shared = Offered::share(members, &self.setup, &self.objects);
                let shared = shared.map(|offered| self.offered = Some(offered));
                self.answer(shared.map(|()| Report::Done))?;
            }
            Command::OpenOf(who) => {
                let offered = self.offered.as_mut().context("no files are shared");
                let opened = offered.and_then(|offered| offered.open_of(who, &self.setup, &self.objects));
                self.answer(opened.map(Report::Open))?;
            }
            Command::Keep { pid, fds } => {
                let copies: Result<Vec<_>, _> =
                    fds.into_iter().map(|fd| linux::fd::copy_of(pid, fd)).collect();
                let kept = copies.context("cannot keep a mapped file").map(|copies| {
                    let numbers = copies.iter().map(AsRawFd::as_raw_fd).collect();
                    self.opened.extend(copies);
                    Report::Open(numbers)
                });
                self.answer(kept)?;
            }
            Command::LetGo => {
                self.offered = None;
                self.objects.clear();
                self.opened.clear();
            }
            Command::WriteBack => {
                if let Err(error) = write_back::start() {
                    // The kernel writes the files back all the same, but later.
                    tracing::warn!(%error, "what is written into mapped files may be seen late at home");
                }
            }
            Command::Expect(announced) => {
                let made = expected::make(&announced, &self.setup, self.first.take()).map(|made| {
                    (self.expected, self.ancestors) = made;
                    Report::Done
                });
                self.answer(made)?;
            }
            Command::Spawn(members) => {
                let made = self.spawn(&members);
                self.answer(made.map(|()| Report::Done))?;
            }
            Command::Kill { pid, signal } if pid > 1 => {
                // The guest may have ended just now.
                let _ = wait::kill(pid, signal);
            }
            Command::Kill { .. } => {}
            Command::Vacate => self.vacate(),
            Command::Setup(setup) => {
                let set = self.set_up_again(setup);
                self.answer(set.map(|()| Report::Done))?;
            }
        }
        Ok(true)
    }

    /// Ends the ancestors, and waits until their numbers are free.
    fn vacate(&mut self) {
        // From PID 1, this reaches all other processes of the namespace, and none outside of it.
        let _ = wait::kill(-1, libc::SIGKILL);
        while wait::child(-1).is_ok() {}
        (self.tops, self.expected, self.ancestors) = Default::default();
    }

    fn set_up_again(&mut self, setup: Setup) -> Result<()> {
        if !self.tops.is_empty() || self.ancestors.is_some() {
            bail!("the sandbox is not vacant");
        }
        self.setup = setup;
        namespaces::name(&self.setup.hostname, &self.setup.domainname)?;
        self.numbering.begin_again(&self.setup)
    }

    fn spawn(&mut self, members: &[Member]) -> Result<()> {
        if !self.tops.is_empty() {
            bail!("there are guests in this sandbox already");
        }
        if self.first.is_some() {
            let ids = |&Member { pid, ppid, pgid, sid, .. }: &Member| ProcessIds { pid, ppid, pgid, sid };
            let announced = Vec::from_iter(members.iter().map(ids));
            (self.expected, self.ancestors) = expected::make(&announced, &self.setup, self.first.take())?;
        }
        let expected = std::mem::take(&mut self.expected);
        self.tops = expected::complete(members, expected, &self.setup, &self.objects, &mut self.ancestors)?;
        Ok(())
    }

    /// Takes what children have to tell; `true`: there may be more.
    fn reap(&mut self) -> Result<bool> {
        for _ in 0..REAP_BATCH {
            match wait::any_child(libc::WUNTRACED | libc::WCONTINUED | libc::__WALL) {
                Ok(Some((pid, status))) => self.tell(pid, status)?,
                Err(Errno::EINTR) => {}
                Ok(None) | Err(Errno::ECHILD) => return Ok(false),
                Err(errno) => return Err(errno).context("waitpid"),
            }
        }
        Ok(true)
    }

    /// Reports what the ancestors have heard of their children.
    fn tell_ends(&mut self, ends: Vec<(i32, i32)>) -> Result<()> {
        ends.into_iter().try_for_each(|(pid, status)| self.tell(pid, status))
    }

    fn tell(&mut self, pid: i32, status: i32) -> Result<()> {
        if !self.tops.contains(&pid) {
            return Ok(());
        }
        let event = if libc::WIFSTOPPED(status) {
            SandboxEvent::Stopped { pid, signal: libc::WSTOPSIG(status) as u8 }
        } else if libc::WIFCONTINUED(status) {
            SandboxEvent::Continued { pid }
        } else {
            self.tops.retain(|top| *top != pid);
            SandboxEvent::Ended { pid, status }
        };
        self.report(&Report::Event(event))
    }
}
