//! The home shepherd: traces the deputy, serves the home view, and is the arbiter of every move of its
//! process. The shepherd starts when the process is to leave home or to get checkpoints, and ends when the process is
//! home again or has ended, unless it takes the job's next program ([`vacancy`]).
//!
//! The main thread owns ptrace and runs everything in this module. Each link has two threads
//! ([`super::transport::link`]), and the home view has its workers. The main thread hears of them through the inbox.

mod addresses;
mod ahead;
mod alone;
mod backlog;
mod births;
mod carry;
mod checkpoints;
mod deputies;
mod descriptors;
mod directories;
mod errands;
mod flush;
mod frozen;
mod groups;
mod held_away;
mod leaders;
mod limit;
mod listen;
mod locks;
mod mapped_files;
mod move_home;
mod move_out;
mod move_over;
mod new_pids;
pub mod notice;
mod objects;
mod order;
pub(crate) mod outsiders;
mod peer;
mod programs;
mod pull;
mod push;
mod questions;
mod queues;
pub mod record;
mod refill;
mod refork;
mod retained_memory;
mod run;
mod segments;
mod semaphores;
mod serve;
mod shared_files;
mod socket_calls;
mod sockets;
mod stops;
mod vacancy;
mod visited;
mod watches;
pub mod whole_job;

use super::commit::lease;
use super::inbox::{Inbox, Sender};
use super::messages::control::{Fate, HomeEvent, HomeOrder, PulledFigures};
use super::messages::control_socket::ControlServer;
use super::messages::session::{ToHome, ToHost};
use super::messages::settings::Setting;
use super::move_error::MoveError;
use super::preflight;
use addresses::Addresses;
use api::move_options::Manner;
use checkpoint::deputy::Deputy;
use checkpoint::image::ProcessImage;
use checkpoint::series::journal::Secret;
use checkpoints::Checkpoints;
use checkpoints::standby::{self, Role};
use cluster_key::ClusterKey;
use homefs::HomeView;
use limit::{CalledOff, Limit};
use linux::fd::pidfd_open;
use linux::vm_flags;
use peer::Host;
use pull::Pulling;
use push::Rest;
use record::Record;
use retained_memory::Keeping;
use std::collections::{BTreeSet, VecDeque};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use visited::Visited;

/// Silence after which a host counts as lost that has no guests of the job. Longer than what the host itself allows
/// ([`super::host::SILENCE_LIMIT`]).
pub const SILENCE_LIMIT: Duration = Duration::from_secs(15);
/// Descriptors for which there is room from the start: the home view has one for each file that a guest knows.
const DESCRIPTORS: u64 = 16_384;
/// How long one step of a move may take without progress.
const STEP_LIMIT: Duration = Duration::from_secs(20);
/// How long the other node may take or give no data while the process is frozen. After that the move is given
/// up, and the process runs on.
const STALL_LIMIT: Duration = Duration::from_secs(5);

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
    pub stderr: Option<notice::FileId>,
    /// Its job starts again from a checkpoint when it is lost, also if this shepherd is killed.
    #[arg(long)]
    pub restarts: bool,
}

/// An event for the main thread.
pub(super) enum Event {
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

/// Options of a move.
#[derive(Debug, Clone, Copy, Default)]
struct How {
    /// Do everything but the commit.
    dry_run: bool,
    /// How the memory is moved.
    manner: Manner,
    /// An attempt has failed as the processes changed just before the freeze. So the target does not rely on them before then.
    is_restless: bool,
    /// See [`preflight::Look::is_plain`].
    is_plain: bool,
}

/// Where the process is.
enum Place {
    /// The process is at home, and is like any other.
    Home,
    /// The process and its descendants are on a host.
    Away(Box<Away>),
    /// The process has ended, or is lost.
    Gone,
}

/// A subtree that is on a host.
struct Away {
    host: Host,
    /// The living processes, parents before their children.
    members: Vec<Member>,
    /// PIDs of all processes that ever were in the subtree. When one of their deputies ends, the kernel's
    /// SIGCHLD is an echo of what the host has told.
    family: BTreeSet<i32>,
    /// Contents without a name that the processes had here.
    objects: objects::Kept,
    /// Memory that the guests still miss.
    rest: Option<Rest>,
}

/// One process of a subtree that is away, and what of it is at home.
struct Member {
    deputy: Deputy,
    /// The state last read of the process, which says what the deputy must keep.
    image: ProcessImage,
    carried: carry::Carried,
    /// The job has read the start time of the process, which a new deputy would change.
    is_watched: bool,
    /// The process was born on a host, runs a program that was started there, or has got a new deputy ([`refork`]): its deputy
    /// knows nothing of what the process has changed of itself.
    born: bool,
    /// The process is coming home, and the deputy has some of its memory.
    is_being_filled: bool,
    /// The signal by which guest and deputy are stopped.
    stopping: Option<u8>,
    /// The deputy was sent a SIGCONT because its guest goes on.
    continued: bool,
    /// When signals to the deputy's single threads were last looked for.
    looked: Instant,
    /// Until when the deputy retains its memory, as it was when the process left.
    kept_until: Option<Instant>,
    /// The deputy's settings when they were last looked at.
    settings: Vec<Setting>,
}

impl Member {
    /// A process whose deputy was just parked, and retains no memory.
    fn new(deputy: Deputy, image: ProcessImage, carried: carry::Carried, born: bool) -> Member {
        let (stopping, settings) = (image.signals.stopped_by, Setting::all_of(deputy.pid()));
        Member {
            deputy,
            image,
            carried,
            born,
            is_being_filled: false,
            is_watched: false,
            stopping,
            continued: false,
            looked: Instant::now(),
            kept_until: None,
            settings,
        }
    }
}

impl Away {
    fn member(&mut self, pid: i32) -> Option<&mut Member> {
        self.members.iter_mut().find(|member| member.deputy.pid() == pid)
    }

    fn pids(&self) -> Vec<i32> {
        self.members.iter().map(|member| member.deputy.pid()).collect()
    }
}

/// The home shepherd's state.
pub(super) struct Home {
    /// This comes first, so that its standby ends before any descriptor is closed.
    checkpoints: Checkpoints,
    args: HomeArgs,
    key: ClusterKey,
    inbox: Inbox<Event>,
    sender: Sender<Event>,
    control: ControlServer<HomeEvent>,
    view: Option<Arc<HomeView>>,
    token: [u8; 16],
    place: Place,
    /// PIDs of the processes that moved last, or are away.
    pids: Vec<i32>,
    epoch: u64,
    connections: u64,
    /// Events that came while a step of a move was awaited.
    put_off: VecDeque<Event>,
    /// The daemon has been told that there is nothing more to do.
    over: bool,
    /// Figures of post-copy, once the guests have all of their memory.
    pulled: Option<PulledFigures>,
    /// Post-copy on the way home: the processes run here, and still miss memory.
    pulling: Option<Pulling>,
    keeping: Keeping,
    /// The last host of a process that is at home again, if that host retains its memory.
    visited: Option<Visited>,
    /// Handle of the controlling terminal, which is open on the host.
    terminal: Option<u64>,
    /// The process was ended because a host was lost that had its memory.
    is_lost: bool,
    /// The host of this connection has said that all of its guests have ended.
    emptied: Option<u64>,
    /// Killed deputies with POSIX locks whose guests may still write, each with the connection to its host.
    unended: Vec<(u64, Deputy)>,
    /// Limit of the move under way, or of the last one.
    limit: Limit,
    called_off: CalledOff,
    /// Host and domain name that the host was told, while the process is away.
    names: Option<(Vec<u8>, Vec<u8>)>,
    /// The deputy's parent, while the process is away. The pidfd becomes readable when the parent ends.
    parent: Option<(i32, Option<OwnedFd>)>,
    /// Addresses that the job uses while it is away.
    addresses: Arc<Addresses>,
    mapped_files: mapped_files::MappedFiles,
    segments: segments::Segments,
    shared_files: shared_files::SharedFiles,
    witnesses: groups::Witnesses,
    new_pids: new_pids::NewPids,
    /// The first process of the job, with a descriptor that becomes readable at its end.
    first: Option<(i32, OwnedFd)>,
    /// How long guests wait for a silent home.
    patience: Duration,
    /// How far their changes may be ahead of home.
    write_lag: Duration,
    /// The daemon has been told that the host is silent.
    is_cut_off: bool,
    /// Why a guest has asked to come home since the last move, and since when.
    needs_home: Option<(String, Instant)>,
    sockets: sockets::Staying,
    users: crate::rights::Users,
    /// The user has been told that it cannot.
    is_held: bool,
    /// The processes that share writable memory, and the connection of the host that has told so.
    joined: (u64, BTreeSet<i32>),
    no_room: Option<held_away::NoRoom>,
    /// The encoded connections of a backlog that have come in this move.
    backlog: Vec<Vec<u8>>,
    vacancy: vacancy::Vacancy,
}

/// Runs the home shepherd until its work is done.
pub fn main(args: HomeArgs) -> anyhow::Result<()> {
    homefs::reserve_descriptors(DESCRIPTORS);
    let secret = Secret(rand::random());
    let (standby, legacy) = match args.restarts.then(|| standby::start(&args)) {
        Some(Ok(Role::Shepherd(standby))) => (Some(standby), None),
        Some(Ok(Role::Successor(legacy))) => (None, Some(*legacy)),
        Some(Err(error)) => {
            tracing::warn!(%error, pid = args.pid, "no standby: the job would be lost with its shepherd");
            (None, None)
        }
        None => (None, None),
    };
    // Each move needs the meaning of the flags of mappings, and learning it takes some milliseconds.
    linux::threads::spawn("flags", vm_flags::prepare)?;
    checkpoint::deputy::ProgramHold::start()?;
    homefs::keep_digests_in(crate::files::digests(&args.control));

    let inbox = Inbox::new()?;
    let orders = inbox.sender();
    let called_off = CalledOff::default();
    let no_more = called_off.clone();
    let control = ControlServer::start(&args.control, move |order| match order {
        HomeOrder::Cancel { id } => no_more.add(id),
        order => _ = orders.push(Event::Order(order)),
    })?;
    let key = ClusterKey::load(&args.key)?;
    control.send(&HomeEvent::Ready);
    let checkpoints = Checkpoints::new(secret, standby, &args.control);
    let mut home = Home::new(args, key, inbox, (control, called_off), checkpoints);
    if let Some(legacy) = legacy {
        home.succeed(legacy)?;
    } else {
        home.run_or_exit();
    }
    while let Some(args) = home.await_next() {
        home = home.adopt(args);
        home.run_or_exit();
    }
    // The writer removes a part that it cannot finish.
    home.checkpoints.give_way();
    home.await_checkpoints(Duration::from_secs(2));
    home.view.iter().for_each(|view| view.end_journal());
    // The socket goes before the connection ends. A daemon that connected again would take this end for a death.
    let _ = std::fs::remove_file(&home.args.control);
    home.control.flush();
    Ok(())
}

impl Home {
    fn new(
        args: HomeArgs,
        key: ClusterKey,
        inbox: Inbox<Event>,
        (control, called_off): (ControlServer<HomeEvent>, CalledOff),
        checkpoints: Checkpoints,
    ) -> Home {
        Home {
            keeping: Keeping::of(args.pid),
            new_pids: new_pids::NewPids::new(&record::file_of_pids(&args.record)),
            args,
            key,
            sender: inbox.sender(),
            inbox,
            control,
            view: None,
            token: [0; 16],
            place: Place::Home,
            pids: vec![],
            epoch: 0,
            connections: 0,
            put_off: VecDeque::new(),
            over: false,
            pulled: None,
            pulling: None,

            visited: None,
            terminal: None,
            is_lost: false,
            emptied: None,
            unended: Vec::new(),
            limit: Limit::new(0, Duration::ZERO, &called_off),
            called_off,
            names: None,
            parent: None,
            first: None,
            addresses: Arc::default(),
            mapped_files: Default::default(),
            segments: Default::default(),
            shared_files: Default::default(),
            witnesses: Default::default(),
            patience: super::host::SILENCE_LIMIT,
            write_lag: homefs::client::WRITE_LAG,
            is_cut_off: false,
            needs_home: None,
            sockets: Default::default(),
            users: Default::default(),
            is_held: false,
            joined: Default::default(),
            no_room: None,
            backlog: Vec::new(),
            checkpoints,
            vacancy: Default::default(),
        }
    }

    fn run_or_exit(&mut self) {
        if let Err(error) = self.run() {
            // Nothing is dropped, as the standby needs the descriptors.
            tracing::error!(pid = self.args.pid, "a shepherd has failed: {error:#}");
            linux::fork::exit_now(1);
        }
    }

    fn run(&mut self) -> anyhow::Result<()> {
        // A shepherd whose process never leaves (the first move failed) ends after a while.
        let mut idle_since = Instant::now();
        loop {
            while let Some(event) = self.put_off.pop_front().or_else(|| self.inbox.pop()) {
                idle_since = Instant::now();
                self.may_hold_signals(!matches!(event, Event::Order(_)));
                if self.handle(event)? || self.attend_loss() {
                    return Ok(());
                }
            }
            if self.attend_deputy()? {
                return Ok(());
            }
            checkpoint::tracee::let_late_go();
            self.attend_surroundings();
            self.new_pids.keep_clear(preflight::pid_max());
            self.attend_silence();
            self.attend_addresses();
            self.attend_rivals();
            self.attend_kept();
            if self.attend_visited() {
                self.forget_visited();
                self.gone(Fate::Home, "it is home");
                return Ok(());
            }
            self.attend_closes();
            self.attend_checkpoints();
            let has_checkpoints =
                self.checkpoints.are_under_way() || self.checkpoints.are_planned_of(self.args.pid);
            if matches!(self.place, Place::Home)
                && self.visited.is_none()
                && !has_checkpoints
                && (self.checkpoints.are_planned() || idle_since.elapsed() > Duration::from_secs(5))
            {
                self.gone(Fate::Home, "it stays at home");
                return Ok(());
            }
            let parent = self.parent.as_ref().and_then(|(_, pidfd)| pidfd.as_ref()).map(AsFd::as_fd);
            let doors = self.addresses.doors();
            let watched: Vec<_> = parent.into_iter().chain(doors.iter().map(|door| door.as_fd())).collect();
            self.inbox.wait(self.keeping.room.wake_within(Duration::from_millis(200)), &watched)?;
        }
    }

    /// Tells the host when something changes at home that a guest sees: the names of the node, or the guest's
    /// parent. When a parent has ended, the kernel has given the deputy another one, and the host does the
    /// same with the guest.
    fn attend_surroundings(&mut self) {
        let Place::Away(away) = &self.place else {
            (self.parent, self.names) = (None, None);
            return;
        };
        let names = preflight::utsname();
        if self.names.as_ref() != Some(&names) {
            let (host, domain) = names.clone();
            let _ = away.host.tell(&ToHost::Names { host, domain });
            self.names = Some(names);
        }
        let Some(now) = preflight::parent(self.args.pid) else { return self.parent = None };
        if self.parent.as_ref().is_some_and(|(known, _)| *known == now) {
            return;
        }
        // The first parent is told too: it may have changed since the guest left.
        let pidfd = if now > 1 { pidfd_open(now).ok() } else { None };
        self.parent = Some((now, pidfd));
        let _ = away.host.tell(&ToHost::Parent { pid: now });
    }

    /// Tells the daemon when the guests begin to wait for their link, and when they go on.
    fn attend_silence(&mut self) {
        let is_silent = |away: &Away| away.host.link.silence() >= lease::PAUSE_AFTER;
        let is_cut_off = matches!(&self.place, Place::Away(away) if is_silent(away));
        if std::mem::replace(&mut self.is_cut_off, is_cut_off) != is_cut_off {
            self.control.send(&HomeEvent::CutOff { is_cut_off });
        }
    }

    fn set_patience(&mut self, patience: Duration) {
        self.patience = patience;
        if let Place::Away(away) = &self.place {
            away.host.tell_terms(patience, self.write_lag, self.checkpoints.restart());
            away.host.outwait(patience);
        }
    }

    /// Handles one event; `true`: the shepherd's work is done.
    fn handle(&mut self, event: Event) -> anyhow::Result<bool> {
        match event {
            Event::Order(HomeOrder::Move {
                id,
                target,
                dry_run,
                manner,
                timeout_ms,
                is_restless,
                is_plain,
                relatives,
                is_client,
            }) => {
                (self.sockets.relatives, self.sockets.is_client) = (relatives, is_client);
                let how = How { dry_run, manner, is_restless, is_plain };
                return Ok(self.order_move(id, target, how, Duration::from_millis(timeout_ms)));
            }
            // The thread that has read the order has noted it.
            Event::Order(HomeOrder::Cancel { .. }) => {}
            Event::Order(HomeOrder::LetGo) if matches!(self.place, Place::Home) => {
                self.forget_visited();
                self.checkpoints.give_way();
                self.gone(Fate::Home, "it moves with others");
                return Ok(true);
            }
            Event::Order(HomeOrder::LetGo | HomeOrder::Adopt { .. }) => {}
            Event::Order(HomeOrder::KeepHouse { socket, first }) => self.vacancy.wish(socket, first),
            Event::Order(HomeOrder::Patience { ms, write_lag_ms, first }) => {
                self.first = first.and_then(|first| Some((first, pidfd_open(first).ok()?)));
                self.write_lag = write_lag_ms.map_or(self.write_lag, Duration::from_millis);
                self.set_patience(Duration::from_millis(ms));
            }
            Event::Order(HomeOrder::Plan { plan, due_in_ms }) => {
                self.checkpoints.set_plan(self.args.pid, plan, Duration::from_millis(due_in_ms));
                // The job may be away already. Its host must learn whether the job starts again after a loss.
                self.set_patience(self.patience);
            }
            Event::Order(HomeOrder::Checkpoint { id, shelf }) => self.checkpoints.ask(id, shelf),
            // The main loop sees to these.
            Event::Written | Event::Rivals => {}
            Event::Closed(handle) => self.closed(handle),
            Event::Wanted(reason) if matches!(self.place, Place::Away(_)) => self.retreat(reason),
            Event::Wanted(_) => {}
            Event::Message(connection, message) => return self.serve(connection, message),
            Event::Lost(connection, _) if self.was_at(connection) => {
                self.forget_visited();
                self.gone(Fate::Home, "it is home");
                return Ok(true);
            }
            Event::Lost(connection, why) => return Ok(self.host_lost(connection, &why)),
        }
        Ok(false)
    }

    /// Stops listening to a host's requests for files. The process goes on elsewhere, and only the end of its
    /// old copy is left to come. That end must not show in files that the copy maps: the kernel marks robust
    /// futexes (`exit_robust_list`, kernel/futex), and would write the whole of an old page.
    fn silence(&self, host: &Host) {
        if let Some(view) = &self.view {
            view.disconnect(host.view_connection);
        }
    }

    /// Stops standing in for the job, whose processes run here or have ended.
    fn stand_down(&mut self) {
        self.addresses.clear();
        self.checkpoints.let_files_go();
        self.mapped_files = Default::default();
        self.segments = Default::default();
    }

    fn gone(&mut self, how: Fate, detail: &str) {
        if std::mem::replace(&mut self.over, true) {
            return;
        }
        record::remove(&self.args.record);
        self.checkpoints.let_files_go();
        (self.segments, self.mapped_files) = Default::default();
        let told = self.control.send(&HomeEvent::Gone { how, detail: detail.into() });
        if !told && how == Fate::Lost {
            let (pid, epoch, node, pids) =
                (self.args.pid, self.epoch, self.args.name.clone(), self.pids.clone());
            let record = Record { pid, epoch, node, refilling: false, pids, lost: Some(detail.into()) };
            if let Err(error) = record::commit(&self.args.record, &record) {
                tracing::warn!(%error, "the next daemon will not know what has become of it");
            }
        }
    }

    fn progress(&self, id: u64, phase: &str, bytes: u64, wire_bytes: u64) {
        self.control.send(&HomeEvent::Progress { id, phase: phase.into(), bytes, wire_bytes });
    }

    fn next_epoch(&mut self) -> u64 {
        self.epoch += 1;
        self.epoch
    }
}
