//! The host shepherd: builds one guest, lets it run, serves it, and sends it on when home says so.
//!
//! The daemon starts the shepherd with the connection from a home shepherd as descriptor 4. The shepherd ends
//! when its guest has left or ended, and its guest ends with it.
//!
//! The main thread freezes guests. The link has two threads, the home file system has its readers, and the
//! supervisor has its own. These trace a guest's thread only until the end of one call.

mod hooks;
mod listen;
mod moves;
mod pause;
mod reuse;
mod serve;
mod sink;
pub mod start;

pub use start::main;

use crate::inbox::Inbox;
use crate::resources::folders;
use crate::resources::processes::reports::Reports;
use crate::stay::guests::Guests;
use crate::stay::{Event, Stay};
use crate::transfer::commit::{Order, SourceEvent, TargetEvent};
use hooks::Shared;
use moves::retained::{self, Retained};
use moves::{Arrival, Departing, Origin, receive, saving, send};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use wire::control::HostOrder;
use wire::session::{Step, StepKind, ToHome, ToHost};

/// Silence after which home counts as lost while no guest runs here. A move outlasts a cut of 10 s: the silence may begin
/// a moment before the cut, and ends a second after it. Shorter than home's own limit for this host.
pub const SILENCE_LIMIT: Duration = Duration::from_secs(12);

/// Home waits so much longer than [`SILENCE_LIMIT`] for a target of which it does not know whether it runs.
pub const FENCE_LIMIT: Duration = Duration::from_secs(2);

/// How long home may take between its steps of a move.
const STEP_LIMIT: Duration = Duration::from_mins(1);

/// The descriptor at which a host shepherd finds the connection of its session.
pub const SESSION_FD: i32 = 4;

/// `migd shepherd host`.
#[derive(Debug, Clone, clap::Args)]
pub struct HostArgs {
    /// This node's name.
    #[arg(long)]
    pub name: String,
    /// The cluster key.
    #[arg(long)]
    pub key: PathBuf,
    /// Where to listen for the daemon.
    #[arg(long)]
    pub control: PathBuf,
    /// Where copies of guests' files are kept.
    #[arg(long)]
    pub cache: Option<PathBuf>,
    /// Most bytes of these copies.
    #[arg(long, default_value_t = 0)]
    pub cache_bytes: u64,
    /// The setting `guest_group`.
    #[arg(long)]
    pub guest_group: Option<PathBuf>,
    /// The name of the control group in which guests with limits get their own.
    #[arg(long, default_value = "mos-limited")]
    pub limited_group: String,
    /// The setting `trusted_network`.
    #[arg(long)]
    pub trusted_network: bool,
    /// A folder of the setting `shared`.
    #[arg(long)]
    pub shared: Vec<PathBuf>,
}

pub(crate) struct Host {
    args: HostArgs,
    inbox: Inbox<Event>,
    stay: Arc<Stay>,
    shared: Arc<Shared>,
    guests: Guests,
    reports: Reports,
    arrival: Arrival,
    departing: Departing,
    origin: Origin,
    retained: Retained,
    /// Why the shepherd ends, or why a move has failed.
    why: String,
    /// Home cannot be reached any more.
    is_cut: bool,
    /// When a guest last sent SIGCONT.
    continued: Option<Instant>,
    /// How long guests wait for a silent home.
    patience: Duration,
    /// See [`wire::session::ToHost::WriteLag`], which may come before the home view is there.
    write_lag: Duration,
    /// The job starts again at home if it is lost here.
    restarts: bool,
    /// Home has been told that the sandbox stays without these guests.
    is_vacated: bool,
}

/// The main loop's next step after an event.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Go,
    End(String),
}

impl Host {
    /// A host without a sandbox or guests.
    fn new(args: HostArgs, inbox: Inbox<Event>, shared: Arc<Shared>) -> Host {
        Host {
            args,
            inbox,
            stay: Arc::clone(&shared.stay),
            guests: Guests::new(Arc::clone(&shared.stay)),
            shared,
            reports: Reports::default(),
            arrival: Arrival::default(),
            departing: Departing::default(),
            origin: Origin::default(),
            retained: Retained::default(),
            why: String::new(),
            is_cut: false,
            continued: None,
            patience: SILENCE_LIMIT,
            write_lag: homefs::client::WRITE_LAG,
            restarts: false,
            is_vacated: false,
        }
    }

    fn run(&mut self) -> anyhow::Result<String> {
        let started = Instant::now();
        loop {
            if let Some(path) = self.stay.view.get().and_then(|view| view.overwritten()) {
                anyhow::bail!("{} was overwritten here, and its guests could not leave", path.display());
            }
            while let Some(event) = self.inbox.pop() {
                if let Next::End(why) = self.handle(event)? {
                    return Ok(why);
                }
            }
            self.attend_silence();
            if let Some(why) = self.attend_sandbox()? {
                return Ok(why);
            }
            retained::attend_holder(self);
            if self.is_vacated {
                return Ok("the guests have ended".into());
            }
            self.guests.take_in_deputies();
            self.attend_ends();
            self.attend_memory();
            if self.stay.is_released() && self.guests.known.is_empty() && !self.guests.awaits_deputies() {
                self.guests.give_up_local_children();
                return Ok("the guests have ended".into());
            }
            self.tell_stat();
            if let Some(why) = retained::ends_keeping(self) {
                return Ok(why);
            }
            if !self.stay.is_released() && self.retained.kept.is_none() && started.elapsed() > STEP_LIMIT {
                return Ok("home began no move".into());
            }
            // A deputy that is still stopped would miss the next Ctrl-Z.
            let is_eager = self.continued.is_some_and(|at| at.elapsed() < Duration::from_millis(200));
            if is_eager {
                self.guests.tell_stops();
            }
            let sandbox = self.guests.sandbox.as_ref().map(|sandbox| sandbox.as_fd());
            let ends = self.guests.known.iter().filter(|guest| !guest.top).map(|guest| guest.pidfd.as_fd());
            let more: Vec<BorrowedFd<'_>> = sandbox.into_iter().chain(ends).collect();
            let rest = if is_eager || self.retained.ending.is_some() {
                Duration::from_millis(5)
            } else {
                self.next_look()
            };
            self.inbox.wait(self.retained.room.wake_within(rest), &more)?;
        }
    }

    fn handle(&mut self, event: Event) -> anyhow::Result<Next> {
        if matches!(event, Event::Message(_)) {
            self.stay.view.get().inspect(|view| _ = view.settle_names());
            self.end_pause();
        }
        match event {
            Event::Message(ToHost::Welcome(welcome)) => {
                (self.guests.welcome, self.arrival.welcomed_ns) =
                    (Some(*welcome), linux::time_namespace::clocks_ns());
                self.guests.tell_daemon("arriving");
            }
            Event::Message(ToHost::Move(step)) => return self.step(step),
            Event::Message(
                signal @ (ToHost::Signal { .. } | ToHost::GroupSignal { .. } | ToHost::Kill { .. }),
            ) => self.guests.take_signal(signal),
            Event::Message(ToHost::AskStops(number)) => {
                self.guests.ask_stops(number);
                self.guests.tell_stops();
            }
            Event::Message(ToHost::Set { pid, setting }) => self.guests.set(pid, &setting),
            Event::Message(ToHost::TakesDescriptors(epoch)) => self.departing.move_home = Some(epoch),
            Event::Message(ToHost::TakesBacklog { epoch, most }) => {
                self.departing.backlog_move = Some((epoch, most))
            }
            Event::Message(ToHost::NothingKept) => self.guests.forget_writes(),
            Event::Message(ToHost::HaveDeputies { pids }) => self.guests.new_deputies.extend(pids),
            Event::Message(ToHost::OuterPids(pids)) => {
                self.guests.outer_pids = pids.into_iter().collect();
                self.guests.tell_daemon("running");
            }
            Event::Message(ToHost::Names { host, domain }) => {
                if let Some(sandbox) = &mut self.guests.sandbox {
                    sandbox.rename(host, domain)?;
                }
            }
            Event::Message(ToHost::Pids(blocks)) => {
                if let Some(sandbox) = &mut self.guests.sandbox {
                    sandbox.add_pids(blocks)?;
                }
            }
            Event::Message(ToHost::Parent { pid }) => {
                if let Some(sandbox) = &mut self.guests.sandbox {
                    sandbox.replace_parent(pid)?;
                }
            }
            Event::Message(ToHost::Patience { ms }) => {
                self.patience = Duration::from_millis(ms);
                self.apply_patience();
            }
            Event::Message(ToHost::WriteLag(ms)) => {
                self.write_lag = Duration::from_millis(ms);
                self.stay.view.get().inspect(|view| view.set_write_lag(self.write_lag));
            }
            Event::Message(ToHost::MayStay) => self.stay.home.may_stay.store(true, Ordering::Release),
            Event::Message(ToHost::ComesAlone) => self.arrival.comes_alone = true,
            Event::Message(ToHost::Restarts) => self.restarts = true,
            Event::Message(ToHost::Resource(notice)) => {
                self.shared.resources.each().for_each(|resource| resource.obey(&self.guests, &notice))
            }
            // The link's sink has taken it.
            Event::Message(ToHost::Answer { .. }) => {}
            Event::Order(HostOrder::GiveBack) if self.retained.kept.is_some() || self.is_vacant() => {
                return Ok(Next::End("there is no guest here any more".into()));
            }
            // The guest has come back meanwhile.
            Event::Order(HostOrder::GiveBack) => {}
            Event::WantsDeputies => {
                self.guests.tell_local_children(true);
                self.guests.tell_appearances();
            }
            Event::Continues => self.continued = Some(Instant::now()),
            Event::FrozenCall(wanted) => self.guests.make_frozen_call(&*wanted),
            Event::WantsStatCache { tid, behind } => self.guests.give_stat_cache(tid, behind),
            Event::Pulled(pulled) => self.arrival.pulled = Some(pulled),
            Event::Lost(why) => return self.home_lost(&why),
        }
        Ok(Next::Go)
    }

    fn step(&mut self, step: Step) -> anyhow::Result<Next> {
        let epoch = step.epoch;
        if self.stay.is_released() {
            self.stay.home.forgo_reuse();
        }
        match step.kind {
            StepKind::Prepare => receive::as_target(self, epoch, TargetEvent::Order(Order::Prepare)),
            StepKind::PreCopy { manner, kept, may_settle } if !self.guests.known.is_empty() => {
                (self.departing.manner, self.departing.known) = (manner, kept);
                self.departing.may_settle = may_settle;
                self.departing.stop_series();
                self.guests.take_stat_cache();
                send::as_source(self, epoch, SourceEvent::Order(Order::PreCopy))
            }
            StepKind::Freeze { tops } if !self.guests.known.is_empty() => {
                self.departing.tops = tops;
                send::as_source(self, epoch, SourceEvent::Order(Order::Freeze))
            }
            StepKind::PreCopy { .. } | StepKind::Freeze { .. } => {
                self.fail(epoch, &anyhow::anyhow!("there is no guest here"));
                Ok(Next::Go)
            }
            StepKind::Checkpoint(wish) if self.stay.is_released() => {
                self.guests.take_stat_cache();
                self.guests.is_checkpointing = true;
                saving::checkpoint(self, epoch, wish);
                self.guests.is_checkpointing = false;
                Ok(Next::Go)
            }
            // Before its guests run, this host is the target of the move that is aborted.
            StepKind::Abort { why } if !self.stay.is_released() => {
                self.why = format!("home gave up: {why}");
                receive::as_target(self, epoch, TargetEvent::Order(Order::Abort))
            }
            StepKind::Abort { why } => {
                self.why = format!("home gave up: {why}");
                send::as_source(self, epoch, SourceEvent::Order(Order::Abort))
            }
            _ => Ok(Next::Go),
        }
    }

    /// Handles the loss of the link, for which nobody waits any more: the guest is thrown away.
    fn home_lost(&mut self, why: &str) -> anyhow::Result<Next> {
        self.why = match self.stay.home.is_out_of_memory.load(Ordering::Acquire) {
            true => "this node has run out of memory".into(),
            false => format!("home was lost: {why}"),
        };
        self.is_cut = true;
        if let Some(welcome) =
            self.guests.welcome.as_ref().filter(|_| self.guests.known.iter().any(|guest| !guest.is_killed))
        {
            let (home, pid) = (&welcome.home, welcome.pid);
            tracing::error!(home, pid, "a guest is ended, as {}", self.why);
        }
        if !self.stay.is_released() {
            return receive::as_target(self, 0, TargetEvent::LinkLost);
        }
        send::as_source(self, 0, SourceEvent::LinkLost)?;
        send::as_source(self, 0, SourceEvent::FenceElapsed)
    }

    /// Readies copies for their end, whose processes run elsewhere.
    fn spare_mutexes(&self) {
        if let Some(sandbox) =
            self.guests.sandbox.as_ref().filter(|_| self.shared.resources.folders.used().is_some())
        {
            folders::host::spare_mutexes(checkpoint::inspect::tree::descendants(sandbox.init()));
        }
    }

    fn reply(&self, epoch: u64, kind: StepKind) {
        self.stay.tell(&ToHome::Move(Step { epoch, kind }));
    }

    fn fail(&self, epoch: u64, error: &anyhow::Error) {
        tracing::warn!(epoch, "{error:#}");
        let why = format!("on {}: {error:#}", self.args.name);
        self.reply(epoch, StepKind::Failed { blockers: self.arrival.blockers.clone(), why });
    }
}
