//! Keeps a sandbox whose guest has ended for the job's next program (`mosrun --spread`).
//!
//! Meanwhile the control socket has a name that the daemon has chosen. The daemon takes the shepherd by renaming the socket,
//! and the shepherd ends by removing it, so only one of the two can happen.
//!
//! The next program needs no new link and no namespaces, and finds the headers and libraries that the host knows already.
//!
//! | | |
//! |---|---|
//! | a sandbox stays | for 3 s, or until the job's first process ends. It takes programs for a minute, as its clocks drift |
//! | it does not stay | if its guest has held a lock or an address, written a file through memory, had a child with a deputy, or was to move again (`migd/migration/src/host/reuse.rs`) |
//! | the next program | must have the same ids, groups, root, clocks and terminal. Otherwise it gets a new sandbox, as it does if the vacant one is lost |
//! | home's files | pipes, written files and inherited ones are closed before the parent hears of the end. Files that were only read may stay open until the sandbox ends |

use super::Home;
use super::moves::{MoveParams, Moves, welcome};
use crate::job::host_link::HostLink;
use crate::job::{Event, HomeArgs, Job, SILENCE_LIMIT};
use crate::title;
use linux::fd::pidfd_open;
use linux::namespaces::Namespaces;
use linux::proc::status::Status;
use linux::statx::statx;
use machine::process;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::ffi::CString;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use wire::control::{HomeOrder, TargetNode};
use wire::session::ToHost;

/// How long a sandbox stays vacant.
const VACANT_FOR: Duration = Duration::from_secs(3);

/// Age from which a sandbox takes no further program: its clocks drift from home's.
const OLDEST: Duration = Duration::from_mins(1);

/// How long a daemon that has renamed the socket may take for its order.
const ORDER_LIMIT: Duration = Duration::from_secs(10);

/// The properties of a process that a sandbox and its view of home's files are made for.
#[derive(PartialEq)]
struct Surroundings {
    ids: [Vec<u32>; 3],
    /// Mount and inode.
    root: (u64, u64),
    clocks: Option<Vec<u8>>,
    namespaces: Namespaces,
    terminal: Option<String>,
    pid_max: i32,
}

impl Surroundings {
    fn of(pid: i32) -> Option<Surroundings> {
        let (status, root) = (Status::read(pid).ok()?, CString::new(format!("/proc/{pid}/root")).ok()?);
        let root = statx(nix::fcntl::AT_FDCWD, &root, 0, libc::STATX_INO | libc::STATX_MNT_ID).ok()?;
        Some(Surroundings {
            ids: ["Uid", "Gid", "Groups"].map(|key| status.numbers(key)),
            root: (root.stx_mnt_id, root.stx_ino),
            clocks: linux::proc::link(pid, "ns/time").ok(),
            namespaces: Namespaces::of(pid),
            terminal: linux::pty::controlling(pid),
            pid_max: process::pid_max(),
        })
    }
}

/// A sandbox that is to serve several programs.
#[derive(Default)]
pub struct SandboxReuse {
    /// The name of the control socket between two programs, and a pidfd of the job's first process.
    wish: Option<(PathBuf, OwnedFd)>,
    made: Option<(Instant, Surroundings)>,
    /// The host has said that the sandbox stays.
    pub is_offered: bool,
    /// The host, while the sandbox is vacant.
    host: Option<HostLink>,
}

impl SandboxReuse {
    /// Takes [`wire::control::HomeOrder::KeepSandbox`].
    pub fn wish(&mut self, socket: PathBuf, first: i32) {
        self.wish = pidfd_open(first).ok().map(|first| (socket, first));
    }

    /// Lets the sandbox end with the present process.
    pub fn forgo(&mut self) {
        self.wish = None;
    }

    /// Notes that a sandbox is being made for this process.
    pub fn begin(&mut self, pid: i32, host: &HostLink) {
        self.made = self.wish.as_ref().and_then(|_| Some((Instant::now(), Surroundings::of(pid)?)));
        self.tell(host);
    }

    fn tell(&self, host: &HostLink) {
        if self.wish.is_some() {
            // If the host is lost, its link tells that.
            let _ = host.tell(&ToHost::MayStay);
        }
    }

    /// Keeps the sandbox whose last guest has ended. `false`: it is to end.
    pub fn keep(&mut self, host: &HostLink) -> bool {
        let is_young = self.made.as_ref().is_some_and(|(made, _)| made.elapsed() < OLDEST);
        self.host = (self.is_offered && self.wish.is_some() && is_young).then(|| host.clone());
        self.host.is_some()
    }
}

impl Home {
    /// Waits for the job's next program, if a sandbox was kept for it.
    pub fn await_next(&mut self) -> Option<HomeArgs> {
        let host = self.reuse.host.clone()?;

        let next = self.reuse.wish.take().and_then(|(socket, first)| {
            self.job.daemon.hang_up();
            fs::rename(&self.job.args.control, &socket).ok()?;
            self.job.args.control = socket;
            host.link.set_patience(SILENCE_LIMIT);
            self.attend_witnesses();
            let is_taken = |home: &Home| fs::remove_file(&home.job.args.control).is_err();
            self.await_order(VACANT_FOR, Some(&first))
                .or_else(|| is_taken(self).then(|| self.await_order(ORDER_LIMIT, None))?)
        });
        if next.is_none() {
            host.link.close();
        }
        next
    }

    /// Waits for [`wire::control::HomeOrder::Adopt`]. With the job's `first` process, only as long as that one and the sandbox are there.
    fn await_order(&mut self, limit: Duration, first: Option<&OwnedFd>) -> Option<HomeArgs> {
        let (deadline, first) = (Instant::now() + limit, first.map(AsFd::as_fd));
        loop {
            while let Some(event) = self.job.next_event() {
                match event {
                    Event::Order(HomeOrder::Adopt { pid, control, record }) => {
                        return Some(HomeArgs { pid, control, record, ..self.job.args.clone() });
                    }
                    Event::Lost(number, _) => drop(self.reuse.host.take_if(|host| host.number == number)),
                    _ => {}
                }
            }
            let has_ended =
                |first| poll(&mut [PollFd::new(first, PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1);
            if Instant::now() >= deadline
                || first.is_some_and(|first| self.reuse.host.is_none() || has_ended(first))
            {
                return None;
            }
            self.job.inbox.wait(deadline, first.as_slice()).ok()?;
        }
    }

    /// Becomes the shepherd of another process, and forgets all about the last one.
    pub fn adopt(self, args: HomeArgs) -> Home {
        let (pid, socket, record) =
            (args.pid.to_string(), args.control.to_string_lossy(), args.record.to_string_lossy());
        if let Err(error) =
            title::set_options(&[("--pid", &pid), ("--control", &socket), ("--record", &record)])
        {
            tracing::debug!(%error, "the shepherd is shown with its last process");
        }
        let Home { resources: old, job, moves, reuse, .. } = self;
        let Job { inbox, daemon, view, token, epoch, plan, .. } = job;
        let connections = moves.connections;
        let moves = Moves::new(args.pid, moves.key, moves.called_off);
        let mut new = Home::new(
            Job { view, token, epoch, plan, ..Job::new(args, inbox, daemon) },
            moves,
            old.checkpoints,
        );
        (new.resources.terminal, new.resources.sockets.addresses) = (old.terminal, old.sockets.addresses);
        (new.moves.connections, new.reuse) = (connections, SandboxReuse { is_offered: false, ..reuse });
        new
    }

    /// The host of the vacant sandbox, which has been told who comes. `None`: the process needs another sandbox.
    pub fn vacant_sandbox(&mut self, node: &TargetNode, how: MoveParams) -> Option<HostLink> {
        let (pid, host) = (self.job.top.pid, self.reuse.host.take()?);
        let fits = host.name == node.name
            && how.manner.stop
            && self
                .reuse
                .made
                .as_ref()
                .is_some_and(|(_, known)| Surroundings::of(pid).as_ref() == Some(known))
            && self.job.view.as_ref().is_some_and(|view| view.set_deputy(pid).is_ok());
        let terminal =
            linux::pty::controlling(pid).map(String::into_bytes).zip(self.resources.terminal.handle);
        if fits
            && welcome::welcome(self, node, terminal, false).and_then(|welcome| host.welcome(welcome)).is_ok()
        {
            self.reuse.tell(&host);
            return Some(host);
        }
        host.link.close();
        self.job.view = None;
        None
    }
}
