//! The launcher: one process for a node, the parent of the queue's jobs there. It keeps them to their time and their memory.
//!
//! The daemon starts it. It outlives daemons and servers, and ends when it has no run and that daemon is gone.
//!
//! | file | what |
//! |---|---|
//! | this one | its connections, and the list of runs |
//! | `run`, `steps` | one run, and the ranks that are started within it |
//! | `step_link` | the connection to the command of those ranks |
//! | `program`, `place` | the start of a run's first process, and what it shares with those ranks |
//! | `homes` | runs that leave for another home, or come from one |
//! | `copy`, `lease`, `health`, `checkpoints` | a run that is the copy of a service: its lease, its checks, and its checkpoints |
//! | `fitness`, `memory`, `kept` | whether the node can start jobs, the memory that it can spare, and what it keeps on disk |
//! | `gpus` | the GPUs that a run may open, and its use of them |
//! | `notice` | what a job is told of its end |
//! | `spawn`, `group`, `tree`, `escapees`, `files` | their processes, control groups and files |

mod checkpoints;
mod copy;
mod escapees;
mod files;
mod fitness;
mod gpus;
mod group;
mod health;
mod homes;
mod kept;
mod lease;
mod memory;
mod notice;
mod place;
mod program;
mod run;
mod spawn;
mod step_link;
mod steps;
mod tree;

pub(crate) use files::Scratch;
pub use files::scratch_prefix;
pub use group::{enter_scope, make_cpu_group};
pub(crate) use health::knock;
pub(crate) use kept::read_mark;

pub use spawn::gate;

use crate::gpus::NodeGpus;
use crate::link::{
    self, Caller, Cause, End, Followed, FromDaemon, Held, Order, Owner, Part, Pulse, Report, RunOrder,
    RunReport,
};
use crate::link::{Arrival, CpuQuota, Description, Duty, Mark, Offer, Serial, ToDaemon, Work};
use copy::Copy;
use escapees::Tag;
use files::Images;
use fitness::Fitness;
use group::Groups;
use queue_api::services::{ProxyState, Route};
use queue_api::step::{FromLauncher, Step, StepCall};
use run::{Refusal, Run};
use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};
use step_link::{StepLink, StepLinks};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

/// How long a step waits for its run, whose order takes another way.
const STEP_WAITS: Duration = Duration::from_secs(5);
/// How soon the daemon tells of a process that was lost.
const LOSS_IS_TOLD: Duration = Duration::from_secs(5);
/// How long an account that was found is not looked up again.
const ACCOUNT_KEPT: Duration = Duration::from_mins(1);

/// `migd queue launcher`.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Where to listen.
    #[arg(long)]
    socket: PathBuf,
    /// The node's name.
    #[arg(long)]
    node: String,
    /// The folder for images.
    #[arg(long)]
    images: PathBuf,
    /// The folder for what it has to remember.
    #[arg(long)]
    state: PathBuf,
    /// See the settings.
    #[arg(long)]
    shared: Vec<PathBuf>,
    /// See the settings.
    #[arg(long)]
    transfer_limit_ms: u64,
    /// The control group for runs, in each hierarchy.
    #[arg(long, required = true)]
    group: Vec<PathBuf>,
    /// These lie in the scope that systemd makes for jobs, which the launcher enters.
    #[arg(long)]
    in_scope: bool,
    /// See the settings.
    #[arg(long)]
    node_timeout_ms: u64,
    /// See the settings.
    #[arg(long)]
    kill_wait_ms: u64,
}

/// What a run's task is told.
enum Message {
    Order(RunOrder),
    Step(Box<Step>, StepLink),
    /// See [`Caller::Leave`].
    Leave(Vec<String>, UnixStream),
    Arrive(Arrival, UnixStream),
    /// See [`Caller::Replace`].
    Replace(UnixStream),
}

/// A run, until the server has its end on disk.
struct Slot {
    held: Held,
    begun: Instant,
    ended: Option<Instant>,
    memory: memory::Use,
    /// Absent: an earlier launcher has had the run.
    work: Option<Rc<Work>>,
    copy: Option<(Rc<Duty>, std::rc::Weak<Copy>)>,
    place: std::rc::Weak<place::Place>,
    messages: mpsc::UnboundedSender<Message>,
}

impl Slot {
    /// Returns also what the run is told.
    fn new(held: Held, work: Option<Rc<Work>>) -> (Slot, mpsc::UnboundedReceiver<Message>) {
        let ((messages, inbox), begun) = (mpsc::unbounded_channel(), Instant::now());
        let (memory, copy, place) = Default::default();
        (
            Slot {
                ended: held.end.as_ref().map(|_| begun),
                held,
                begun,
                memory,
                work,
                copy,
                place,
                messages,
            },
            inbox,
        )
    }
}

struct Launcher {
    node: String,
    settings: Settings,
    fitness: Fitness,
    available: memory::Available,
    mark: RefCell<Mark>,
    groups: Groups,
    images: Images,
    runs: RefCell<BTreeMap<Serial, Slot>>,
    /// A run has started, or a pulse has come.
    started: Notify,
    /// The server has answered a [`Report::Echo`].
    echoed: Notify,
    /// The epoch of the newest server, and the way to it.
    server: RefCell<(u64, Option<mpsc::UnboundedSender<Report>>)>,
    daemon: RefCell<Option<mpsc::UnboundedSender<ToDaemon>>>,
    /// A later daemon has come, which may have another version or other settings.
    is_outdated: Cell<bool>,
    pulse: RefCell<Option<Pulse>>,
    /// Those who wait for the end of a move, by PID.
    moves: RefCell<HashMap<i32, oneshot::Sender<Result<(), String>>>>,
    assured: Cell<Instant>,
    accounts: RefCell<HashMap<(u32, String), Instant>>,
    leases: lease::Requests,
    step_links: StepLinks,
    routing: RefCell<Routing>,
}

struct Settings {
    socket: PathBuf,
    /// The folder for what is [`kept`].
    state: PathBuf,
    transfer_limit: Duration,
    kill_wait: Duration,
    /// The runs are paused when the node has been cut off for this long, because the server may then start them elsewhere.
    patience: Duration,
}

#[derive(Default)]
struct Routing {
    /// The routes of the last table.
    routes: Vec<Route>,
    /// What the daemon has told of its proxy.
    proxy: ProxyState,
}

/// Runs a launcher.
pub fn main(arguments: Arguments) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
    tokio::task::LocalSet::new().block_on(&runtime, async {
        // Whoever has this lock has the groups.
        let lock = std::fs::File::create(arguments.socket.with_extension("lock"))?;
        let _lock = nix::fcntl::Flock::lock(lock, nix::fcntl::FlockArg::LockExclusiveNonblock)
            .map_err(|(_, errno)| errno)?;
        // A purge of the package ends what is left in them.
        let groups = arguments.group.iter().map(|group| format!("{}\n", group.display()));
        std::fs::write(arguments.socket.with_extension("groups"), String::from_iter(groups))?;
        if arguments.in_scope {
            enter_scope(&[std::process::id() as i32])?;
        }
        nix::sys::prctl::set_child_subreaper(true)?;
        if arguments.socket.exists() {
            Tag::new(&arguments.socket, 0).end_all_left();
        }
        let ended = kept::read_ends(&arguments.state).into_iter().map(|held| (held.part.serial, Slot::new(held, None).0));
        let launcher = Rc::new(Launcher {
            node: arguments.node,
            mark: read_mark(&arguments.state).into(),
            settings: Settings {
                socket: arguments.socket.clone(),
                state: arguments.state,
                transfer_limit: Duration::from_millis(arguments.transfer_limit_ms),
                kill_wait: Duration::from_millis(arguments.kill_wait_ms),
                patience: Duration::from_millis(arguments.node_timeout_ms / 2),
            },
            fitness: Fitness::new(arguments.shared)?,
            available: memory::Available::default(),
            groups: Groups::open(arguments.group).await?,
            images: Images(arguments.images),
            runs: RefCell::new(ended.collect()),
            started: Notify::new(),
            echoed: Notify::new(),
            server: RefCell::default(),
            daemon: RefCell::default(),
            is_outdated: Cell::new(false),
            pulse: RefCell::default(),
            moves: RefCell::default(),
            assured: Cell::new(Instant::now()),
            accounts: RefCell::default(),
            leases: lease::Requests::default(),
            step_links: StepLinks::default(),
            routing: RefCell::default(),
        });
        let _ = std::fs::remove_file(&arguments.socket);
        let listener = UnixListener::bind(&arguments.socket)?;
        let mut ends = signal(SignalKind::child())?;
        let collect_orphans = async {
            while ends.recv().await.is_some() {
                escapees::orphans();
                // Most ends are those of the launcher's own children.
                sleep(Duration::from_millis(20)).await;
            }
        };
        let examine = async {
            loop {
                sleep(fitness::EXAMINE_EVERY).await;
                launcher.fitness.examine().await;
            }
        };
        tokio::select! {
            _ = async { tokio::join!(Rc::clone(&launcher).accept(listener), launcher.keep_files(), collect_orphans, examine) } => {}
            () = launcher.until_unneeded() => {}
        }
        Ok(std::fs::remove_file(&arguments.socket)?)
    })
}

impl Launcher {
    async fn accept(self: Rc<Self>, listener: UnixListener) {
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let launcher = Rc::clone(&self);
            spawn_local(async move {
                match link::read(&mut stream).await? {
                    Caller::Daemon => launcher.serve_daemon(stream).await,
                    Caller::Server { epoch } => launcher.serve_server(epoch, stream).await,
                    Caller::Step(owner) => launcher.serve_step(&owner, stream).await,
                    Caller::Processes => link::write(&mut stream, &launcher.processes()).await,
                    Caller::List(pulse) => launcher.list_runs(*pulse, stream).await,
                    Caller::Leave(serial, refusers) => {
                        launcher.pass_on(serial, Message::Leave(refusers, stream)).await
                    }
                    Caller::Replace(serial) => launcher.pass_on(serial, Message::Replace(stream)).await,
                    Caller::Arrive(arrival) => {
                        launcher.pass_on(arrival.serial, Message::Arrive(arrival, stream)).await
                    }
                }
            });
        }
    }

    /// Removes old images and idle groups. Returns when the launcher is needed no more.
    async fn until_unneeded(&self) {
        for second in 0u64.. {
            if second.is_multiple_of(3600) {
                self.images.expire(|number| {
                    self.runs.borrow().values().any(|slot| slot.held.part.placement.number == number)
                });
            }
            sleep(Duration::from_secs(1)).await;
            self.groups.tidy();
            let is_left = self.daemon.borrow().as_ref().is_none_or(|daemon| daemon.is_closed());
            let is_idle = self.runs.borrow().is_empty() && self.step_links.is_empty();
            if second > 0 && is_idle && (is_left || self.is_outdated.get()) {
                return;
            }
        }
    }

    async fn serve_daemon(&self, stream: UnixStream) -> io::Result<()> {
        let (daemon, outgoing) = mpsc::unbounded_channel();
        self.is_outdated.set(self.daemon.replace(Some(daemon)).is_some());
        let ended = link::exchange(stream, outgoing, |message| match message {
            FromDaemon::Pulse(pulse) => self.take_pulse(*pulse),
            FromDaemon::Leased(number, is_granted) => self.leases.answer(number, is_granted),
            FromDaemon::Proxy(state) => {
                self.routing.borrow_mut().proxy = state.clone();
                self.send(Report::Proxy(state));
            }
            FromDaemon::Moved(pid, outcome) => {
                drop(self.moves.borrow_mut().remove(&pid).map(|waiter| waiter.send(outcome)))
            }
        });
        let ended = ended.await;
        self.moves.take();
        ended
    }

    fn take_pulse(&self, pulse: Pulse) {
        // After a pause, only the server can tell which runs are still wanted.
        if !pulse.is_isolated && !self.must_pause() {
            self.assured.set(Instant::now());
        }
        self.send_alive(&pulse.offer);
        for place in self.runs.borrow().values().filter_map(|slot| slot.place.upgrade()) {
            let mut gpus = place.gpus.borrow_mut();
            gpus.confine(&pulse.gpus, &place.group);
            gpus.sample(&pulse.gpus, &place.group);
        }
        self.pulse.replace(Some(pulse));
        self.started.notify_waiters();
    }

    fn send_alive(&self, offer: &Offer) {
        let used = self.runs.borrow().iter().map(|(serial, slot)| (*serial, slot.memory.all)).collect();
        self.send(Report::Alive(self.fitness.complete(offer), used));
    }

    /// Examines the node, and tells the server how it is.
    async fn examine(&self) {
        self.fitness.examine().await;
        self.pulse.borrow().iter().for_each(|pulse| self.send_alive(&pulse.offer));
    }

    /// Closes the node for a while, as it cannot do something that each job needs.
    fn fail(&self, what: &str, error: &io::Error) -> Refusal {
        let why = format!("it cannot {what}: {error}");
        self.fitness.note_failure(why.clone());
        Refusal::Node(why)
    }

    /// The end of a run that was not started. The server hears of the node's trouble first, if that is the reason.
    async fn refuse(&self, why: impl std::fmt::Display) -> End {
        if self.fitness.obstacle().is_none() {
            self.fitness.examine().await;
        }
        self.pulse.borrow().iter().for_each(|pulse| self.send_alive(&pulse.offer));
        End {
            cause: Cause::Unfit,
            note: Some(format!("{} could not start it: {why}", self.node)),
            ..End::default()
        }
    }

    fn must_pause(&self) -> bool {
        self.assured.get().elapsed() > self.settings.patience
    }

    async fn serve_server(self: Rc<Self>, epoch: u64, stream: UnixStream) -> io::Result<()> {
        self.fitness.examine().await;
        let offer = loop {
            let pulsed = self.started.notified();
            if let Some(pulse) = &*self.pulse.borrow() {
                break self.fitness.complete(&pulse.offer);
            }
            pulsed.await;
        };
        let (server, outgoing) = mpsc::unbounded_channel();
        let is_deposed = |(newest, link): &(u64, Option<mpsc::UnboundedSender<Report>>)| {
            epoch < *newest && link.as_ref().is_some_and(|it| !it.is_closed())
        };
        if is_deposed(&self.server.borrow()) {
            return Ok(());
        }
        let is_current = server.downgrade();
        self.server.replace((epoch, Some(server)));
        let held =
            |slot: &Slot| Held { ran_ms: slot.begun.elapsed().as_millis() as u64, ..slot.held.clone() };
        self.send(Report::Hello(
            offer,
            self.runs.borrow().values().map(held).collect(),
            self.mark.borrow().clone(),
        ));
        self.send(Report::Proxy(self.routing.borrow().proxy.clone()));
        let (mut work, mut duty) = (None, None);
        link::exchange(stream, outgoing, |order| {
            if is_current.strong_count() > 0 {
                self.obey(order, &mut work, &mut duty);
            }
        })
        .await
    }

    /// `work`: that of the starts on this link. `duty`: that of the next one.
    fn obey(self: &Rc<Self>, order: Order, work: &mut Option<Rc<Work>>, duty: &mut Option<Box<Duty>>) {
        match order {
            Order::Work(new) => *work = Some(Rc::from(new)),
            Order::Duty(new) => *duty = Some(new),
            Order::Table(table) => {
                self.routing.borrow_mut().routes = table.routes.clone();
                self.tell_daemon(ToDaemon::Table(table));
            }
            Order::Mark(mark) => *self.mark.borrow_mut() = mark,
            Order::Describe(serial) => {
                self.send(Report::Described(serial, self.describe(serial).map(Box::new)))
            }
            Order::Copy(serial, order) => {
                if let Some(copy) =
                    self.runs.borrow().get(&serial).and_then(|slot| slot.copy.as_ref()?.1.upgrade())
                {
                    copy.obey(order);
                }
            }
            Order::Start(part) => work.iter().for_each(|work| match duty.take() {
                Some(duty) => {
                    let (inbox, copy) = (self.add_slot(&part, work, false), Copy::new(self, &part, *duty));
                    let run = Rc::clone(&copy).start((*part).clone(), Rc::clone(work), inbox);
                    self.await_end(part.serial, copy.attend(run));
                }
                None => self.start((*part).clone(), Rc::clone(work)),
            }),
            Order::Expect(part) => work.iter().for_each(|work| {
                let (inbox, copy) =
                    (self.add_slot(&part, work, true), duty.take().map(|duty| Copy::new(self, &part, *duty)));
                let run = Rc::clone(self).expect((*part).clone(), Rc::clone(work), copy.clone(), inbox);
                match copy {
                    Some(copy) => self.await_end(part.serial, copy.attend(run)),
                    None => self.await_end(part.serial, run),
                }
            }),
            Order::Echo => self.echoed.notify_waiters(),
            Order::Run(serial, RunOrder::Signal { signal, .. })
                if let Some(place) = self.place_of(serial).filter(|place| place.is_in_grace.get()) =>
            {
                place.signal_all(signal)
            }
            Order::Run(serial, order) => {
                drop(self.runs.borrow().get(&serial).map(|slot| slot.messages.send(Message::Order(order))))
            }
            Order::Forget(serial) => {
                let mut runs = self.runs.borrow_mut();
                if runs.get(&serial).is_some_and(|slot| slot.held.end.is_some()) {
                    runs.remove(&serial);
                }
            }
            Order::Discard(number) => self.images.remove(number),
            Order::Reserved(cpus, bytes) => {
                self.assured.set(Instant::now());
                self.tell_daemon(ToDaemon::Reserved(cpus, bytes));
            }
        }
    }

    fn describe(&self, serial: Serial) -> Option<Description> {
        let runs = self.runs.borrow();
        let slot = runs.get(&serial)?;
        let with_routes = |(duty, _): &(Rc<Duty>, _)| {
            let routes = self
                .routing
                .borrow()
                .routes
                .iter()
                .filter(|route| route.service == duty.service.name)
                .cloned()
                .collect();
            (Duty::clone(duty), routes)
        };
        Some(Description {
            work: Work::clone(slot.work.as_ref()?),
            duty: slot.copy.as_ref().map(with_routes),
        })
    }

    /// Adds a run to the list. Returns what it is told.
    fn add_slot(&self, part: &Part, work: &Rc<Work>, is_expected: bool) -> mpsc::UnboundedReceiver<Message> {
        let held = Held { part: part.clone(), ran_ms: 0, is_expected, is_moving: false, end: None };
        let (slot, inbox) = Slot::new(held, Some(Rc::clone(work)));
        self.runs.borrow_mut().insert(part.serial, slot);
        self.started.notify_waiters();
        inbox
    }

    fn start(self: &Rc<Self>, part: Part, work: Rc<Work>) {
        let (mut inbox, launcher) = (self.add_slot(&part, &work, false), Rc::clone(self));
        self.await_end(part.serial, async move {
            let (mut early, resumes) = (Default::default(), part.resumes);
            let appends = tokio::select! {
                biased;
                appends = program::keep_outputs(&work, &part) => appends,
                () = run::await_stop(&mut inbox, &mut early) => return End { cause: Cause::Stopped, ..End::default() },
            };
            match Run::start(Rc::clone(&launcher), part, work, appends) {
                Ok(run) => run.follow(inbox, early).await,
                // Its image stays, so that its user can resume it when the node is well.
                Err(refusal) if resumes => {
                    End { cause: Cause::Exited, is_saved: matches!(refusal, Refusal::Node(_)), ..launcher.refuse(refusal).await }
                }
                Err(refusal) => launcher.refuse(refusal).await,
            }
        });
    }

    /// Has a task follow a run, and keep and report its end.
    fn await_end(self: &Rc<Self>, serial: Serial, run: impl Future<Output = End> + 'static) {
        let launcher = Rc::clone(self);
        spawn_local(async move {
            let end = run.await;
            launcher.runs.borrow_mut().entry(serial).and_modify(|slot| {
                slot.held.end = Some(end.clone());
                slot.ended = Some(Instant::now());
            });
            launcher.report(serial, RunReport::Ended(end));
        });
    }

    async fn serve_step(&self, owner: &Owner, mut stream: UnixStream) -> io::Result<()> {
        let StepCall { token, step } = link::read(&mut stream).await?;
        let key = (owner.uid, token);
        if self.step_links.has(key) {
            self.step_links.connect(key, stream);
            return Ok(());
        }
        let Some(step) = step else { return link::write(&mut stream, &FromLauncher::None).await };
        let link = self.step_links.add(key);
        self.step_links.connect(key, stream);
        let is_meant = |slot: &&Slot| {
            let (placement, user) = (&slot.held.part.placement, &slot.held.part.placement.user);
            placement.number == step.number && slot.held.end.is_none() && owner.may_act_for(user.0, &user.1)
        };
        let found = async {
            loop {
                let started = self.started.notified();
                let messages =
                    self.runs.borrow().values().rev().find(is_meant).map(|slot| slot.messages.clone());
                match messages {
                    Some(messages) => return messages,
                    None => started.await,
                }
            }
        };
        match timeout(STEP_WAITS, found).await {
            // If the run ends first, the command connects again and is refused.
            Ok(messages) => drop(messages.send(Message::Step(Box::new(step), link))),
            Err(_) => link.refuse(format!("no job {} of yours runs on {}", step.number, self.node)).await,
        }
        Ok(())
    }

    /// Whether a run has not ended yet.
    fn is_running(&self, serial: Serial) -> bool {
        self.runs.borrow().get(&serial).is_some_and(|slot| slot.held.end.is_none())
    }

    /// A report that is lost is made up for by the next hello.
    fn send(&self, report: Report) {
        if let Some(server) = &self.server.borrow().1 {
            let _ = server.send(report);
        }
    }

    fn report(&self, serial: Serial, report: RunReport) {
        self.send(Report::Run(serial, report));
    }

    /// Notes the present state of a run, for the next server.
    fn note(&self, part: &Part, is_moving: bool) {
        self.runs
            .borrow_mut()
            .entry(part.serial)
            .and_modify(|slot| (slot.held.part, slot.held.is_moving) = (part.clone(), is_moving));
    }

    fn note_use(&self, serial: Serial, memory: memory::Use) {
        self.runs.borrow_mut().entry(serial).and_modify(|slot| slot.memory = memory);
    }

    /// The processes of all runs.
    fn processes(&self) -> Vec<link::Processes> {
        let of_slot = |slot: &Slot| {
            let (place, placement) = (slot.place.upgrade()?, &slot.held.part.placement);
            let names = [place.work.spec.name.clone(), placement.task.to_string()];
            let node = placement.shares[slot.held.part.share].node.clone();
            Some(link::Processes {
                names,
                uid: placement.user.0,
                node,
                pids: place.group.members(),
                port: place.port,
            })
        };
        self.runs.borrow().values().filter_map(of_slot).collect()
    }

    /// The place of a run, once it has one.
    fn place_of(&self, serial: Serial) -> Option<Rc<place::Place>> {
        self.runs.borrow().get(&serial)?.place.upgrade()
    }

    /// The node's GPUs as of the last pulse.
    fn gpus(&self) -> Ref<'_, NodeGpus> {
        static NONE: NodeGpus = NodeGpus { all: BTreeMap::new(), are_assumed: false, processes: Vec::new() };
        Ref::map(self.pulse.borrow(), |pulse| pulse.as_ref().map_or(&NONE, |pulse| &pulse.gpus))
    }

    /// What the daemon knows of these processes.
    fn followed(&self, pids: &[i32]) -> Vec<Followed> {
        self.pulse
            .borrow()
            .iter()
            .flat_map(|pulse| &pulse.processes)
            .filter(|process| pids.contains(&process.pid))
            .cloned()
            .collect()
    }

    /// Whether a guest that has ended with [`api::LOST`] was lost. A program may have that status too.
    async fn was_lost(&self, pid: i32) -> bool {
        let listed = async {
            while !self.pulse.borrow().as_ref().is_some_and(|pulse| pulse.lost.contains(&pid)) {
                self.started.notified().await;
            }
        };
        timeout(LOSS_IS_TOLD, listed).await.is_ok()
    }

    /// Fails unless a user of another node is the same person here.
    fn check_account(&self, owner: &Owner, node: &str) -> io::Result<()> {
        let (mut found, key) = (self.accounts.borrow_mut(), (owner.uid, owner.name.clone()));
        if owner.uid == 0
            || node == self.node
            || found.get(&key).is_some_and(|at| at.elapsed() < ACCOUNT_KEPT)
        {
            return Ok(());
        }
        match nix::unistd::User::from_uid(owner.uid.into())? {
            Some(user) if user.name == owner.name => {
                found.insert(key, Instant::now());
                Ok(())
            }
            _ => {
                Err(io::Error::other(format!("it has no user {} with the number {}", owner.name, owner.uid)))
            }
        }
    }

    /// Returns whether there is a daemon.
    fn tell_daemon(&self, message: ToDaemon) -> bool {
        self.daemon.borrow().as_ref().is_some_and(|daemon| daemon.send(message).is_ok())
    }

    /// Has the daemon move a process with its descendants, and hold them there.
    async fn move_process(&self, pid: i32, node: &str, quota: CpuQuota) -> Result<(), String> {
        self.ask_daemon(pid, ToDaemon::Move(pid, node.into(), quota)).await
    }

    /// Has the daemon do something with a process.
    async fn ask_daemon(&self, pid: i32, request: ToDaemon) -> Result<(), String> {
        let (tell, told) = oneshot::channel();
        if self.tell_daemon(request) {
            self.moves.borrow_mut().insert(pid, tell);
        } else {
            drop(tell);
        }
        told.await.unwrap_or_else(|_| Err(format!("the daemon of {} does not run", self.node)))
    }

    /// Takes a process that waits at the [`gate`] to a node, and lets it run its program. One that has ended tells why by itself.
    async fn move_and_release(
        &self,
        child: &spawn::Child,
        node: &str,
        quota: CpuQuota,
    ) -> Result<(), String> {
        if child.reach_gate().await {
            self.move_process(child.pid, node, quota).await?;
            child.signal(spawn::GO as i32);
        }
        Ok(())
    }
}
