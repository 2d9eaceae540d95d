//! A job as its home shepherd knows it: its deputies, the link to its host, and the view of its files.
//!
//! This is what all [resources](crate::resources) work on at home.

pub mod deputies;
pub mod host_link;
pub mod notice;
pub mod objects;
pub mod record;
pub mod rest;
pub mod retained;
pub mod socket_link;
pub mod top;
pub mod whole_job;

use self::deputies::Member;
use self::top::Top;
use crate::error::MoveError;
use crate::inbox::Inbox;
use crate::rights::Users;
use api::move_options::Manner;
use checkpoint::inspect::tree;
use deputies::Away;
use deputies::witnesses::Witnesses;
use homefs::HomeView;
use host_link::HostLink;
use linux::proc::status::Stat;
use machine::process;
use notice::FileId;
use record::Record;
use retained::LastHost;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::control::{HomeEvent, HomeOrder, Plan};
use wire::control_socket::ControlServer;
use wire::folders::Folders;
use wire::sandbox::SandboxEvent;
use wire::session::ToHome;

/// `migd shepherd home`.
#[derive(Debug, Clone, clap::Args)]
pub struct HomeArgs {
    /// The process, at home here.
    #[arg(long)]
    pub pid: i32,
    /// This node's name.
    #[arg(long)]
    pub name: String,
    /// The cluster key.
    #[arg(long)]
    pub key: PathBuf,
    /// Where to listen for the daemon.
    #[arg(long)]
    pub control: PathBuf,
    /// Where the commit of a move is recorded.
    #[arg(long)]
    pub record: PathBuf,
    /// The file that its job had as standard error in the beginning: device and inode.
    #[arg(long, value_parser = notice::parse)]
    pub stderr: Option<FileId>,
    /// Its job starts again from a checkpoint when it is lost, also if this shepherd is killed.
    #[arg(long)]
    pub restarts: bool,
    /// A folder of the setting `shared`.
    #[arg(long)]
    pub shared: Vec<PathBuf>,
}

/// An event for the main thread.
pub enum Event {
    /// No host has this handle open any more.
    Closed(u64),
    Order(HomeOrder),
    /// A program at home waits until the job is here, for this reason.
    Wanted(String),
    /// Another process has opened or closed a file that guests have mapped.
    Rivals,
    /// A message from the host with this connection number.
    Message(u64, ToHome),
    /// The link to the host with this connection number is gone.
    Lost(u64, String),
    /// The writer of checkpoints has a result.
    Written,
}

/// Where the process is.
pub enum Place {
    /// The process is at home, and is like any other.
    Home,
    /// The process and its descendants are on a host.
    Away(Box<Away>),
    /// The process has ended, or is lost.
    Gone,
}

/// One subtree of a job, at home or away.
pub struct Job {
    pub args: HomeArgs,
    pub inbox: Inbox<Event>,
    /// Events that came while a step of a move was awaited.
    pub put_off: VecDeque<Event>,
    pub daemon: ControlServer<HomeEvent>,
    pub view: Option<Arc<HomeView>>,
    /// Names the hidden directory of the view.
    pub token: [u8; 16],
    pub place: Place,
    pub top: Top,
    /// Outer PIDs of the processes that moved last, or are away ([`Job::set_pids`]).
    pub pids: Vec<i32>,
    pub inner_pids: Vec<i32>,
    /// The number of the last move or checkpoint.
    pub epoch: u64,
    pub users: Users,
    /// The shared folders that the guests use without home.
    pub folders: Folders,
    /// The checkpoints that the job wants, and when the next one is due.
    pub plan: Option<(Plan, Instant)>,
    /// Handles that the guests have closed, and that the deputies still have open.
    pub closing: BTreeSet<u64>,
    pub witnesses: Witnesses,
    /// Why a guest has asked to come home since the last move, and since when.
    pub needs_home: Option<(String, Instant)>,
    /// The last host of a process that is at home again, if that host retains its memory.
    pub last_host: Option<LastHost>,
}

impl Job {
    pub fn new(args: HomeArgs, inbox: Inbox<Event>, daemon: ControlServer<HomeEvent>) -> Job {
        Job {
            top: Top::unknown(args.pid),
            inner_pids: Vec::new(),
            args,
            inbox,
            put_off: VecDeque::new(),
            daemon,
            view: None,
            token: [0; 16],
            place: Place::Home,
            pids: Vec::new(),
            epoch: 0,
            users: Users::default(),
            folders: Folders::default(),
            plan: None,
            closing: BTreeSet::new(),
            witnesses: Witnesses::default(),
            needs_home: None,
            last_host: None,
        }
    }

    /// Notes the outer PIDs of the processes that move, or are away.
    pub fn set_pids(&mut self, pids: Vec<i32>) {
        self.inner_pids = pids.iter().filter_map(|&pid| self.top.numbers.inner(pid)).collect();
        self.pids = pids;
    }

    pub fn set_plan(&mut self, plan: Plan, due_in: Duration) {
        let due = self.plan.as_ref().map_or(Instant::now() + due_in, |(_, due)| *due);
        self.plan = Some((plan, due));
    }

    pub fn has_checkpoints(&self) -> bool {
        self.plan.is_some()
    }

    /// Whether checkpoints are planned of the process that has the job's PID now.
    pub fn has_planned_process(&self) -> bool {
        let start_time = || Stat::read(self.args.pid).ok()?.number(22);
        self.plan.as_ref().is_some_and(|(plan, _)| start_time() == Some(plan.start_time))
            && tree::lives(self.args.pid)
    }

    /// Whether the job is to start again when its guests are lost.
    pub fn restarts(&self) -> bool {
        self.plan.as_ref().is_some_and(|(plan, _)| plan.restarts)
    }

    pub fn next_event(&mut self) -> Option<Event> {
        self.put_off.pop_front().or_else(|| self.inbox.pop())
    }

    /// Stops listening to a host's requests for files. The process goes on elsewhere, and only the end of its
    /// old copy is left to come. That end must not show in files that the copy maps: the kernel marks robust
    /// futexes (`exit_robust_list`, kernel/futex), and would write the whole of an old page.
    pub fn silence(&self, host: &HostLink) {
        if let Some(view) = &self.view {
            view.disconnect(host.view_connection);
        }
    }

    pub fn progress(&self, id: u64, phase: &str, bytes: u64, wire_bytes: u64) {
        self.daemon.send(&HomeEvent::Progress { id, phase: phase.into(), bytes, wire_bytes });
    }

    pub fn next_epoch(&mut self) -> u64 {
        self.epoch += 1;
        self.epoch
    }

    /// Tells the view whether this thread may have signals that the host has not been sent. Any work with a deputy may take one.
    pub fn may_hold_signals(&self, may: bool) {
        self.view.iter().for_each(|view| view.may_hold_signals(may));
    }

    /// The first process of the subtree. If that has ended away, it is the oldest one that it has left in the background.
    pub fn first_pid(&self) -> i32 {
        let Place::Away(away) = &self.place else { return self.top.pid };
        let pids = away.pids();
        pids.first().copied().filter(|_| !pids.contains(&self.top.pid)).unwrap_or(self.top.pid)
    }

    /// Inner PIDs of the deputies whose parents are no deputies, and whose status somebody may await. A build has further orphans all the time:
    /// programs that have ended together, of which home has heard only the parent's end so far.
    pub fn tops(&self) -> Vec<i32> {
        let Place::Away(away) = &self.place else { return Vec::new() };
        let pids = away.pids();
        let is_top = |pid: &i32| process::parent(*pid).is_some_and(|parent| !pids.contains(&parent));
        let first = self.first_pid();
        let awaited = away.members.iter().filter(|member| !member.forked || member.deputy.pid() == first);
        awaited.filter(|member| is_top(&member.deputy.pid())).map(Member::inner_pid).collect()
    }

    /// Whether the guests can write files without a request: through memory, or in a shared folder.
    pub fn may_write_unseen(&self) -> bool {
        self.folders.any_is_writable() || self.view.as_ref().is_some_and(|view| view.may_have_mapped())
    }

    /// Brings home a guest that waits for a call that it can make only there. The daemon orders the way home,
    /// which may have to wait for another move. Without a daemon, the shepherd orders it itself.
    pub fn retreat(&mut self, reason: String) {
        let (pid, target) = (self.args.pid, None);
        let since = self.needs_home.take().map_or_else(Instant::now, |(_, since)| since);
        self.needs_home = Some((reason.clone(), since));
        if self.daemon.send(&HomeEvent::Retreat { reason: reason.clone() }) {
            return;
        }
        tracing::warn!(pid, reason, "it comes home although no daemon has ordered it");
        let timeout_ms = UNORDERED.as_millis() as u64;
        let order = HomeOrder::Move {
            id: 0,
            target,
            dry_run: false,
            manner: Manner::default(),
            timeout_ms,
            is_restless: false,
            is_plain: false,
            relatives: Vec::new(),
            job: None,
            is_whole_job: false,
            is_client: false,
            is_asked_for: false,
        };
        self.put_off.push_back(Event::Order(order));
    }

    /// Whether a host has reported the ends of all guests. It closes its link after that.
    pub fn all_have_ended(&self, host: u64) -> bool {
        !self.inner_pids.is_empty() && self.inner_pids.iter().all(|&pid| self.has_ended_at(host, pid))
    }

    /// Whether a host has reported the end of a guest during the freeze.
    pub fn has_ended_at(&self, host: u64, pid: i32) -> bool {
        self.put_off.iter().any(|event| match event {
            Event::Message(from, ToHome::Event(SandboxEvent::Ended { pid: ended, .. })) => {
                (*from, *ended) == (host, pid)
            }
            _ => false,
        })
    }

    /// Puts the names of files into an error: a host knows mapped files by home's handles.
    pub fn with_names(&self, error: MoveError) -> MoveError {
        match (error, &self.view) {
            (MoveError::Failed(why), Some(view)) => MoveError::Failed(view.with_names(&why)),
            (error, _) => error,
        }
    }

    pub fn record(&self, epoch: u64, node: String, refilling: bool) -> io::Result<()> {
        let (pid, pids) = (self.args.pid, self.pids.clone());
        record::commit(&self.args.record, &Record { pid, epoch, node, refilling, pids, lost: None })
    }
}

pub fn no_view() -> MoveError {
    MoveError::Failed("there is no home view".into())
}

/// Silence after which a host counts as lost that has no guests of the job. Longer than what the host itself allows
/// ([`crate::host::SILENCE_LIMIT`]).
pub const SILENCE_LIMIT: Duration = Duration::from_secs(15);

/// The limit of a move that no daemon has ordered, and of a restart. The job cannot go on without it, whatever its size.
pub const UNORDERED: Duration = Duration::from_hours(6);
