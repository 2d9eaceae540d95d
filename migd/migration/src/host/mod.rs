//! The host shepherd: builds one guest, lets it run, serves it, and sends it on when home says so.
//!
//! The daemon starts the shepherd with the connection from a home shepherd as descriptor 4. The shepherd ends
//! when its guest has left or ended, and its guest ends with it.
//!
//! The main thread freezes guests. The link has two threads, the home file system has its readers, and the
//! supervisor has its own. These trace a guest's thread only until the end of one call.

mod appearances;
mod board;
mod candidates;
mod checkpoints;
mod coming;
mod cpu_time;
mod file_sources;
mod files;
mod forebears;
mod groups;
mod handles;
mod home_machine;
mod interrupts;
mod joined;
mod listen;
mod machine_files;
mod mapped_rights;
mod natives;
mod new_tasks;
mod objects;
mod pause;
mod receive;
mod retained_memory;
mod send;
mod serve;
pub mod shield;
mod shortage;
mod standing;
mod start;
mod start_times;
mod stops;
mod vacancy;
mod waiting_writers;
mod wiring;

pub use home_machine::{Differences, HomeMachine};
pub use start::main;

use super::common_pages::CommonPages;
use super::inbox::Inbox;
use super::messages::control::{HostEvent, HostOrder, PulledFigures};
use super::messages::control_socket::ControlServer;
use super::messages::session::{Step, StepKind, ToHome, ToHost, Welcome};
use super::room::Room;
use super::sandbox::{GuestHouse, HouseEvent, Kin};
use super::source::Leaving;
use super::syscalls::{self, Supervisor};
use crate::commit::{Order, Source, SourceEvent, Target, TargetEvent};
use api::move_options::Manner;
use checkpoint::dump::tree::FrozenTree;
use checkpoint::image::MmImage;
use checkpoint::live;
use checkpoint::restore::NativeVdso;
use checkpoint::restore::memory_holder::{Dismissed, Keeper};
use checkpoint::series::Series;
use checkpoint::tracee::{Pause, Tracee, TraceeError};
use linux::userfaultfd::Tracking;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use wiring::Wiring;

/// Silence after which home counts as lost while no guest runs here. A move outlasts a cut of 10 s: the silence may begin
/// a moment before the cut, and ends a second after it. Shorter than home's own limit for this host.
pub const SILENCE_LIMIT: Duration = Duration::from_secs(12);
/// Home waits so much longer than [`SILENCE_LIMIT`] for a target of which it does not know whether it runs.
pub const LEASE_LIMIT: Duration = Duration::from_secs(2);
/// Most attempts to freeze all guests at the same time.
const FREEZE_ROUNDS: u32 = 20;
/// How long home may take between its steps of a move.
const STEP_LIMIT: Duration = Duration::from_secs(60);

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
}

/// An event for the main thread.
enum Event {
    Message(ToHost),
    Lost(String),
    Order(HostOrder),
    /// The guests have all of their memory, or cannot get it.
    Pulled(Result<PulledFigures, String>),
    /// A process that was born here needs a deputy now.
    WantsDeputies,
    /// A guest is about to send others SIGCONT.
    Continues,
    /// A thread waits in this call.
    Segment(crate::syscalls::SegmentCall),
    /// A thread calls stat(2) often, and these calls end at this address.
    WantsBoard {
        tid: i32,
        behind: u64,
    },
}

/// A process of the subtree that runs here.
struct Guest {
    /// The guest's PID on this node.
    pid: i32,
    /// The guest's PID in its own namespace, the same as at home.
    inside: i32,
    /// Becomes readable when the guest has ended.
    pidfd: OwnedFd,
    /// The guest's parent is not of the subtree, so the house's PID 1 reports what happens to it.
    top: bool,
    /// The guest was born here, and home has made a deputy for it; or it runs another program than its deputy.
    born: bool,
    /// The guest's parent in the house, and the CPU time that home was told last.
    parent: i32,
    cpu_ms: u64,
    /// Home has had it killed.
    is_killed: bool,
    stop: stops::Stop,
    /// Tracks the guest's writes to memory that home has retained.
    tracking: Option<Tracking>,
}

struct Host {
    args: HostArgs,
    inbox: Inbox<Event>,
    wiring: Arc<Wiring>,
    control: ControlServer<HostEvent>,
    welcome: Option<Welcome>,
    /// This node's clocks when the welcome came. Home may take long until its first step, as it gives back retained memory.
    welcomed_ns: (u64, u64),
    /// See [`ToHost::ComesAlone`].
    comes_alone: bool,
    /// The task that was made for such a process: how it is related, and its PID on this node.
    early_task: Option<(Kin, i32)>,
    house: Option<GuestHouse>,
    /// The house, before it is known who comes.
    begun: Option<anyhow::Result<receive::Begun>>,
    /// How far the monotonic clock of the house is ahead of this node's, ns.
    clock_ahead_ns: i64,
    /// The latest time that the arriving processes had on their clock when they were frozen, ns.
    seen_ns: u64,
    /// The guests that run here and that home knows, parents first.
    guests: Vec<Guest>,
    /// The other guests, by their PIDs on this node.
    natives: HashMap<i32, natives::Native>,
    /// The appearances that home knows, by PIDs on this node.
    appearances: HashMap<i32, appearances::Told>,
    /// Is closed when these have been sent.
    telling: Option<std::sync::mpsc::Receiver<()>>,
    /// The appearances that home knew when the memory began to be sent on.
    named: HashMap<i32, appearances::Told>,
    /// CPU time that was told of children that have ended, by their parents' PIDs at home, ms.
    told_ms: HashMap<i32, u64>,
    /// Natives for which home has made deputies, by their PIDs there. They are taken in when no move is under way.
    new_deputies: Vec<i32>,
    /// The supervisors of the guests that have come. Their descendants have the same.
    supervisors: Vec<Supervisor>,
    /// A guest is in a sandbox of landlock(7) at home.
    has_confined: bool,
    /// The guests have been let run.
    released: bool,
    /// The guests that have a deputy at home, from the commit until they run ([`StepKind::Commit`]).
    deputies: Vec<(i32, bool)>,
    /// Before the commit: the processes that were built, each with the listener of its filter.
    built: Vec<receive::Built>,
    /// The guests, since their memory began to be sent on.
    leaving: Option<Leaving>,
    /// The guests without which the next freeze fails ([`StepKind::Freeze`]).
    tops: Vec<i32>,
    /// How the guests' memory is to be moved next.
    manner: Manner,
    /// PIDs at home of guests whose memory the next target has as it was when they came here.
    known: Vec<i32>,
    /// See [`ToHost::TakesBacklog`].
    backlog_move: Option<(u64, u32)>,
    /// See [`ToHost::TakesDescriptors`].
    move_home: Option<u64>,
    /// The connections that are to follow the image that was just sent.
    backlog: checkpoint::dump::sockets::backlog::Backlog,
    /// The result of post-copy, of which home is to hear when the guests run.
    pulled: Option<Result<PulledFigures, String>>,
    /// The frozen guests.
    standing: Option<FrozenTree>,
    /// Holds the memory of the one guest that runs here, for the time after it has gone home.
    keeper: Option<Keeper>,
    dismissed: Dismissed,
    /// The PID and the status of a guest that has ended, while its keeper still writes its mapped files.
    ending: Option<(i32, i32)>,
    /// Home has said that the guest may come back.
    may_come_back: bool,
    /// The guest's mappings at the time when it left.
    mm: MmImage,
    /// The memory of a guest that has gone home.
    kept: Option<retained_memory::Kept>,
    room: Room,
    common_pages: CommonPages,
    joined: Option<joined::Look>,
    /// Process group and session at home of each process that came, zombies included.
    relations: HashMap<i32, (i32, i32)>,
    /// The vDSOs that the guests have at home, by their addresses there.
    vdsos: HashMap<u64, NativeVdso>,
    /// Memory and files without a name that came with the guests.
    objects: objects::Known,
    target: Target,
    source: Source,
    /// Why the shepherd ends, or why a move has failed.
    why: String,
    /// The reasons why this host cannot take the processes that have come.
    blockers: Vec<api::Blocker>,
    /// Home cannot be reached any more.
    is_cut: bool,
    last_stat: Instant,
    /// When a guest last sent SIGCONT.
    continued: Option<Instant>,
    /// The number of the last [`ToHost::AskStops`].
    stops_asked: u64,
    cpu_time: cpu_time::CpuTime,
    /// How long guests wait for a silent home.
    patience: Duration,
    /// See [`ToHost::WriteLag`], which may come before the home view is there.
    write_lag: Duration,
    /// The job starts again at home if it is lost here.
    restarts: bool,
    pause: Pause,
    /// Follows the guests' memory from one checkpoint to the next.
    series: Option<Series>,
    /// A checkpoint is being taken, so no guest may get the board of attributes.
    is_checkpointing: bool,
    /// Home has been told that the house stays without these guests.
    is_vacated: bool,
}

/// The main loop's next step after an event.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    Go,
    End(String),
}

impl Host {
    fn run(&mut self) -> anyhow::Result<String> {
        let started = Instant::now();
        loop {
            if let Some(path) = self.wiring.view.get().and_then(|view| view.overwritten()) {
                anyhow::bail!("{} was overwritten here, and its guests could not leave", path.display());
            }
            while let Some(event) = self.inbox.pop() {
                if let Next::End(why) = self.handle(event)? {
                    return Ok(why);
                }
            }
            self.attend_silence();
            if let Some(why) = self.attend_house()? {
                return Ok(why);
            }
            self.attend_keeper();
            if self.is_vacated {
                return Ok("the guests have ended".into());
            }
            self.take_in_deputies();
            self.attend_ends();
            self.attend_memory();
            if self.released && self.guests.is_empty() && !self.awaits_deputies() {
                self.give_up_natives();
                return Ok("the guests have ended".into());
            }
            self.tell_stat();
            if let Some(why) = self.ends_keeping() {
                return Ok(why);
            }
            if !self.released && self.kept.is_none() && started.elapsed() > STEP_LIMIT {
                return Ok("home began no move".into());
            }
            // A deputy that is still stopped would miss the next Ctrl-Z.
            let is_eager = self.continued.is_some_and(|at| at.elapsed() < Duration::from_millis(200));
            if is_eager {
                self.tell_stops();
            }
            let house = self.house.as_ref().map(|house| house.as_fd());
            let ends = self.guests.iter().filter(|guest| !guest.top).map(|guest| guest.pidfd.as_fd());
            let more: Vec<BorrowedFd<'_>> = house.into_iter().chain(ends).collect();
            let rest =
                if is_eager || self.ending.is_some() { Duration::from_millis(5) } else { self.next_look() };
            self.inbox.wait(self.room.wake_within(rest), &more)?;
        }
    }

    fn take_in_deputies(&mut self) {
        let deputies = std::mem::take(&mut self.new_deputies);
        if !deputies.is_empty() {
            self.have_deputies(&deputies);
        }
    }

    fn handle(&mut self, event: Event) -> anyhow::Result<Next> {
        if matches!(event, Event::Message(_)) {
            self.wiring.view.get().inspect(|view| _ = view.settle_names());
            self.end_pause();
        }
        match event {
            Event::Message(ToHost::Welcome(welcome)) => {
                (self.welcome, self.welcomed_ns) = (Some(*welcome), linux::time_namespace::clocks_ns());
                self.tell_daemon("arriving");
            }
            Event::Message(ToHost::Move(step)) => return self.step(step),
            Event::Message(
                signal @ (ToHost::Signal { .. } | ToHost::GroupSignal { .. } | ToHost::Kill { .. }),
            ) => self.take_signal(signal),
            Event::Message(ToHost::AskStops(number)) => {
                self.ask_stops(number);
                self.tell_stops();
            }
            Event::Message(ToHost::Set { pid, setting }) => self.set(pid, &setting),
            Event::Message(ToHost::TakesDescriptors(epoch)) => self.move_home = Some(epoch),
            Event::Message(ToHost::TakesBacklog { epoch, most }) => self.backlog_move = Some((epoch, most)),
            Event::Message(ToHost::NothingKept) => self.forget_writes(),
            Event::Message(ToHost::HaveDeputies { pids }) => self.new_deputies.extend(pids),
            Event::Message(ToHost::Names { host, domain }) => {
                if let Some(house) = &mut self.house {
                    house.rename(host, domain)?;
                }
            }
            Event::Message(ToHost::Pids(blocks)) => {
                if let Some(house) = &mut self.house {
                    house.add_pids(blocks)?;
                }
            }
            Event::Message(ToHost::Parent { pid }) => {
                if let Some(house) = &mut self.house {
                    house.replace_parent(pid)?;
                }
            }
            Event::Message(ToHost::Patience { ms }) => {
                self.patience = Duration::from_millis(ms);
                self.apply_patience();
            }
            Event::Message(ToHost::WriteLag(ms)) => {
                self.write_lag = Duration::from_millis(ms);
                self.wiring.view.get().inspect(|view| view.set_write_lag(self.write_lag));
            }
            Event::Message(ToHost::MayStay) => self.wiring.may_stay.store(true, Ordering::Release),
            Event::Message(ToHost::ComesAlone) => self.comes_alone = true,
            Event::Message(ToHost::Restarts) => self.restarts = true,
            Event::Message(ToHost::Closes { handles }) => self.confirm_closes(handles),
            // The link's sink has taken these.
            Event::Message(
                ToHost::Answer { .. }
                | ToHost::Machine(_)
                | ToHost::Pause(_)
                | ToHost::Resume
                | ToHost::KeepsSockets
                | ToHost::SharedFiles(..),
            ) => {}
            Event::Order(HostOrder::GiveBack) if self.kept.is_some() || self.is_vacant() => {
                return Ok(Next::End("there is no guest here any more".into()));
            }
            // The guest has come back meanwhile.
            Event::Order(HostOrder::GiveBack) => {}
            Event::WantsDeputies => {
                self.tell_natives(true);
                self.tell_appearances();
            }
            Event::Continues => self.continued = Some(Instant::now()),
            Event::Segment(wanted) => self.make_segment_call(&wanted),
            Event::WantsBoard { tid, behind } => self.give_board(tid, behind),

            Event::Pulled(pulled) => self.pulled = Some(pulled),
            Event::Lost(why) => return self.home_lost(&why),
        }
        Ok(Next::Go)
    }

    fn step(&mut self, step: Step) -> anyhow::Result<Next> {
        let epoch = step.epoch;
        if self.released {
            self.wiring.forgo_vacancy();
        }
        match step.kind {
            StepKind::Prepare => self.as_target(epoch, TargetEvent::Order(Order::Prepare)),
            StepKind::PreCopy { manner, kept } if !self.guests.is_empty() => {
                (self.manner, self.known) = (manner, kept);
                self.stop_series();
                self.take_board();
                self.as_source(epoch, SourceEvent::Order(Order::PreCopy))
            }
            StepKind::Freeze { tops } if !self.guests.is_empty() => {
                self.tops = tops;
                self.as_source(epoch, SourceEvent::Order(Order::Freeze))
            }
            StepKind::PreCopy { .. } | StepKind::Freeze { .. } => {
                self.fail(epoch, &anyhow::anyhow!("there is no guest here"));
                Ok(Next::Go)
            }
            StepKind::Checkpoint(wish) if self.released => {
                self.take_board();
                self.is_checkpointing = true;
                self.checkpoint(epoch, wish);
                self.is_checkpointing = false;
                Ok(Next::Go)
            }
            // Before its guests run, this host is the target of the move that is aborted.
            StepKind::Abort { why } if !self.released => {
                self.why = format!("home gave up: {why}");
                self.as_target(epoch, TargetEvent::Order(Order::Abort))
            }
            StepKind::Abort { why } => {
                self.why = format!("home gave up: {why}");
                self.as_source(epoch, SourceEvent::Order(Order::Abort))
            }
            _ => Ok(Next::Go),
        }
    }

    /// Handles the loss of the link, for which nobody waits any more: the guest is thrown away.
    fn home_lost(&mut self, why: &str) -> anyhow::Result<Next> {
        self.why = match self.wiring.is_out_of_memory.load(Ordering::Acquire) {
            true => "this node has run out of memory".into(),
            false => format!("home was lost: {why}"),
        };
        self.is_cut = true;
        if let Some(welcome) =
            self.welcome.as_ref().filter(|_| self.guests.iter().any(|guest| !guest.is_killed))
        {
            let (home, pid) = (&welcome.home, welcome.pid);
            tracing::error!(home, pid, "a guest is ended, as {}", self.why);
        }
        if !self.released {
            return self.as_target(0, TargetEvent::LinkLost);
        }
        self.as_source(0, SourceEvent::LinkLost)?;
        self.as_source(0, SourceEvent::LeaseExpired)
    }

    fn tell(&self, message: &ToHome) {
        // A lost link is reported by the link itself.
        let _ = self.wiring.tell(message);
    }

    fn reply(&self, epoch: u64, kind: StepKind) {
        self.tell(&ToHome::Move(Step { epoch, kind }));
    }

    fn fail(&self, epoch: u64, error: &anyhow::Error) {
        tracing::warn!(epoch, "{error:#}");
        let why = format!("on {}: {error:#}", self.args.name);
        self.reply(epoch, StepKind::Failed { blockers: self.blockers.clone(), why });
    }

    fn tell_daemon(&self, state: &str) {
        let Some(welcome) = &self.welcome else { return };
        let of_root = self.guests.iter().find(|guest| guest.inside == welcome.pid);
        let others = self.guests.iter().filter(|guest| guest.inside != welcome.pid);
        self.control.send(&HostEvent::Guest {
            home_pid: welcome.pid,
            home: welcome.home.clone(),
            pid: of_root.map(|guest| guest.pid),
            uid: welcome.uid,
            state: state.into(),
            command: welcome.command.clone(),
            others: others.map(|guest| (guest.inside, guest.pid)).collect(),
        });
    }

    /// Handles what the house's PID 1 reports; `Some`: the shepherd's work is done.
    fn attend_house(&mut self) -> anyhow::Result<Option<String>> {
        for _ in 0..64 {
            let Some(house) = &mut self.house else { return Ok(None) };
            if self.wiring.has_mapped.swap(false, Ordering::AcqRel) {
                house.write_back()?;
            }
            match house.next_event()? {
                None => return Ok(None),
                Some(HouseEvent::Ended { pid, status }) => self.ended(pid, status),
                Some(HouseEvent::Stopped { pid, signal }) => self.note_stop(pid, Some(signal)),
                Some(HouseEvent::Continued { pid }) => self.note_stop(pid, None),
                Some(event @ (HouseEvent::WantsPids | HouseEvent::PidsUnused { .. })) => {
                    self.tell(&ToHome::Event(event))
                }
                Some(HouseEvent::Gone) => {
                    self.attend_ends();
                    return Ok(Some("the guests' init is gone".into()));
                }
            }
        }
        Ok(None)
    }

    /// Tells home when the guests have all of their memory. Guests that cannot get it are killed, as they
    /// would wait for it for ever.
    fn attend_memory(&mut self) {
        if !self.released {
            return;
        }
        match self.pulled.take() {
            Some(Ok(figures)) => {
                self.wiring.lacks_memory.store(false, Ordering::Release);
                self.tell(&ToHome::Pulled { figures });
            }
            Some(Err(why)) => {
                tracing::error!(why, "the guests' memory does not come any more: they are ended");
                self.kill(None, libc::SIGKILL);
            }
            None => {}
        }
    }

    /// Looks for guests that have ended and whose end is reported only to their parents.
    fn attend_ends(&mut self) {
        for (pid, inside) in self.ended_children() {
            // A zombie tells how it ended. If the process is gone, its parent has waited for it, and nobody
            // can ask any more.
            self.ended(inside, super::preflight::exit_status(pid).unwrap_or(0));
        }
    }

    fn ended_children(&self) -> Vec<(i32, i32)> {
        let children = self.guests.iter().filter(|guest| !guest.top);
        let ended = children.filter(|guest| {
            let mut asked = [PollFd::new(guest.pidfd.as_fd(), PollFlags::POLLIN)];
            poll(&mut asked, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
        });
        ended.map(|guest| (guest.pid, guest.inside)).collect()
    }

    fn ended(&mut self, inside: i32, status: i32) {
        let Some(at) = self.guests.iter().position(|guest| guest.inside == inside) else { return };
        if at == 0 && !self.dismiss_keeper() {
            return self.ending = Some((inside, status));
        }
        if let Some(view) = self.wiring.view.get().filter(|_| self.guests.len() == 1)
            && self.natives().is_empty()
        {
            view.await_pages(Duration::MAX);
        }
        // A guest that was killed on this node may start again from a checkpoint.
        if self.guests[at].top && (status != libc::SIGKILL || self.guests[at].is_killed) {
            // The parent at home may take the guest's locks and addresses as soon as it hears of the end.
            self.wiring.view.get().inspect(|view| view.send_closes());
            self.release_addresses();
        }
        self.wiring.guests.lock().remove(&inside);
        let guest = self.guests.remove(at);
        *self.told_ms.entry(guest.parent).or_default() += guest.cpu_ms;
        self.tell_natives(guest.top || !self.natives_can_wait());
        self.tell_cpu_time();
        if guest.top {
            self.offer_vacancy();
        }
        let status = self.wiring.adaptation.lock().status_at_home(status);
        self.tell(&ToHome::Event(HouseEvent::Ended { pid: inside, status }));
        self.tell_daemon("running");
    }

    /// Freezes all guests, whatever calls they wait in.
    fn freeze_all(&self) -> Result<FrozenTree, TraceeError> {
        self.wiring.freezing.store(true, Ordering::Release);
        let mut rounds = 0..FREEZE_ROUNDS;
        let result = loop {
            let pids: Vec<i32> = self.guests.iter().map(|guest| guest.pid).chain(self.orphans()).collect();
            let tree = FrozenTree::freeze_with(&pids, &mut |pid| self.freeze_one(pid));
            let Ok(mut tree) = tree else { break tree };
            tree.own_all_pipes();
            // A process whose parent has ended meanwhile is found by the next look.
            if self.natives().iter().all(|found| tree.face_of(found.pid).is_some()) {
                break Ok(tree);
            }
            if rounds.next().is_none() {
                let pid = pids.first().copied().unwrap_or(0);
                break Err(TraceeError::Unfit {
                    pid,
                    what: "its descendants lose their parents all the time",
                });
            }
            if let Err(error) = tree.thaw() {
                break Err(error);
            }
        };
        if result.is_err() {
            self.wiring.freezing.store(false, Ordering::Release);
        }
        result
    }

    /// Freezes one guest by its supervisor, which alone can let go a call that waits in the guest's filter.
    fn freeze_one(&self, pid: i32) -> Result<Tracee, TraceeError> {
        self.stop_writers(pid);
        // A writer that had the lock a moment ago may have passed it on, or not have asked home yet.
        syscalls::freeze(pid, self.supervisors.iter(), &|| self.stop_writers(pid))
    }

    /// Freezes one guest, acts in it with a stub, and lets it run on. The other guests notice nothing.
    fn act_in<T>(
        &self,
        pid: i32,
        act: impl FnOnce(&mut Tracee) -> Result<T, TraceeError>,
    ) -> Result<T, TraceeError> {
        self.wiring.frozen_alone.store(pid, Ordering::Release);
        let done = self.freeze_one(pid).and_then(|mut tracee| {
            let done = tracee.install_stub(&[]).and_then(|()| act(&mut tracee));
            tracee.thaw().and(done)
        });
        self.wiring.frozen_alone.store(0, Ordering::Release);
        checkpoint::tracee::let_late_go();
        done
    }

    /// Whether no move, checkpoint or pause is in the way of [`Self::act_in`].
    fn may_act(&self) -> bool {
        !(self.wiring.leaving.load(Ordering::Acquire)
            || self.wiring.lacks_memory.load(Ordering::Acquire)
            || self.is_checkpointing
            || !self.pause.is_empty())
    }

    /// Makes a shmat(2) or shmdt(2). If that is not possible now, the supervisor asks again.
    fn make_segment_call(&self, wanted: &crate::syscalls::SegmentCall) {
        if self.may_act() && wanted.waits() {
            match self.act_in(linux::proc::process_of(wanted.call.tid), |tracee| wanted.make(tracee)) {
                Ok(true) | Err(TraceeError::Died { .. }) => {}
                // A lost link is reported by the link itself.
                _ => _ = self.wiring.tell(&ToHome::Retreat { reason: "shmat or shmdt".into() }),
            }
        }
    }

    /// Stops tracking what the guests write: nobody needs to know it any more.
    fn forget_writes(&mut self) {
        for guest in &mut self.guests {
            let (pid, Some(tracking)) = (guest.pid, guest.tracking.take()) else { continue };
            // A thread disarms the pages bit by bit beside the guest. Without a thread, closing the
            // descriptor does it in one go.
            let disarm = move || live::disarm(pid, tracking);
            if let Err(error) = linux::threads::spawn("disarm", disarm) {
                tracing::debug!(%error, "tracking ends in one go");
            }
        }
    }

    fn thawed(&self) {
        self.wiring.freezing.store(false, Ordering::Release);
    }
}
