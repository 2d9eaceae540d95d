//! The home shepherd: traces the deputy, serves the home view, and is the arbiter of every move of its
//! process. The shepherd starts when the process is to leave home or to get checkpoints, and ends when the process is
//! home again or has ended, unless it takes the job's next program ([`reuse`]).
//!
//! The main thread owns ptrace and runs everything in this module. Each link has two threads
//! ([`wire::link`]), and the home view has its workers. The main thread hears of them through the inbox.

mod deputies;
mod ends;
mod listen;
mod moves;
mod restart;
mod reuse;
mod serve;

pub use crate::job::HomeArgs;

use crate::inbox::Inbox;
use crate::job::deputies::Away;
use crate::job::record::{self, Record};
use crate::job::{Event, Job, Place};
use crate::resources::HomeResources;
use crate::resources::checkpoints::Checkpoints;
use crate::resources::checkpoints::standby::{self, Role};
use crate::transfer::commit::fencing;
use checkpoint::deputy::Deputy;
use checkpoint::series::journal::Secret;
use cluster_key::ClusterKey;
use linux::fd::pidfd_open;
use linux::vm_flags;
use machine::files;
use moves::limit::CalledOff;
use moves::{MoveParams, Moves, order};
use reuse::SandboxReuse;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};
use wire::control::{Fate, HomeEvent, HomeOrder};
use wire::control_socket::ControlServer;

/// Descriptors for which there is room from the start: the home view has one for each file that a guest knows.
const DESCRIPTORS: u64 = 16_384;

pub(crate) struct Home {
    /// These come first, so that the standby ends before any descriptor is closed.
    resources: HomeResources,
    job: Job,
    moves: Moves,
    reuse: SandboxReuse,
    /// The first process of the job, with a descriptor that becomes readable at its end.
    first: Option<(i32, OwnedFd)>,
    /// How long guests wait for a silent home.
    patience: Duration,
    /// How far their changes may be ahead of home.
    write_lag: Duration,
    /// The daemon has been told that there is nothing more to do.
    over: bool,
    /// The process was ended because a host was lost that had its memory.
    is_lost: bool,
    /// The daemon has been told that the host is silent.
    is_cut_off: bool,
    /// The host of this connection has said that all of its guests have ended.
    emptied: Option<u64>,
    /// Killed deputies with POSIX locks whose guests may still write, each with the connection to its host.
    unended: Vec<(u64, Deputy)>,
}

/// Runs the home shepherd until its work is done.
pub fn main(args: HomeArgs) -> anyhow::Result<()> {
    homefs::reserve_descriptors(DESCRIPTORS);
    let secret = Secret(rand::random());
    let (standby, leftovers) = match args.restarts.then(|| standby::start(&args)) {
        Some(Ok(Role::Shepherd(standby))) => (Some(standby), None),
        Some(Ok(Role::Successor(leftovers))) => (None, Some(*leftovers)),
        Some(Err(error)) => {
            tracing::warn!(%error, pid = args.pid, "no standby: the job would be lost with its shepherd");
            (None, None)
        }
        None => (None, None),
    };
    linux::next_pid::guard_threads();
    // Each move needs the meaning of the flags of mappings, and learning it takes some milliseconds.
    linux::threads::spawn("flags", vm_flags::prepare)?;
    checkpoint::deputy::ProgramHold::start()?;
    homefs::keep_digests_in(files::digests(&args.control));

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
    let moves = Moves::new(args.pid, key, called_off);
    let mut home = Home::new(Job::new(args, inbox, control), moves, checkpoints);
    if let Some(leftovers) = leftovers {
        let succession = home.resources.checkpoints.succeed(&mut home.job, &home.moves.key, leftovers)?;
        home.restart_or_give_up(&succession.detail, Some(succession.changes));
    } else {
        home.run_or_exit();
    }
    while let Some(args) = home.await_next() {
        home = home.adopt(args);
        home.run_or_exit();
    }
    // The writer removes a part that it cannot finish.
    home.resources.checkpoints.give_way();
    home.resources.checkpoints.await_checkpoints(&mut home.job, Duration::from_secs(2));
    home.job.view.iter().for_each(|view| view.journal().end());
    // The socket goes before the connection ends. A daemon that connected again would take this end for a death.
    let _ = std::fs::remove_file(&home.job.args.control);
    home.job.daemon.flush();
    Ok(())
}

impl Home {
    fn new(job: Job, moves: Moves, checkpoints: Checkpoints) -> Home {
        let processes = crate::resources::processes::AtHome::new(&job.args);
        let resources = HomeResources { checkpoints, processes, ..HomeResources::default() };
        Home {
            resources,
            job,
            moves,
            reuse: SandboxReuse::default(),
            first: None,
            patience: crate::host::SILENCE_LIMIT,
            write_lag: homefs::client::WRITE_LAG,
            over: false,
            is_lost: false,
            is_cut_off: false,
            emptied: None,
            unended: Vec::new(),
        }
    }

    /// Lets go of all that is held for the job, whose processes run here or have ended.
    fn release(&mut self) {
        self.resources.each().for_each(|resource| resource.release(&mut self.job));
    }

    fn run_or_exit(&mut self) {
        if let Err(error) = self.run() {
            // Nothing is dropped, as the standby needs the descriptors.
            tracing::error!(pid = self.job.args.pid, "a shepherd has failed: {error:#}");
            linux::fork::exit_now(1);
        }
    }

    fn run(&mut self) -> anyhow::Result<()> {
        // A shepherd whose process never leaves (the first move failed) ends after a while.
        let mut idle_since = Instant::now();
        loop {
            while let Some(event) = self.job.next_event() {
                idle_since = Instant::now();
                self.job.may_hold_signals(!matches!(event, Event::Order(_)));
                if self.handle(event)? || self.attend_loss() {
                    return Ok(());
                }
            }
            if self.attend_deputy()? {
                return Ok(());
            }
            checkpoint::tracee::let_late_go();
            self.attend_silence();
            if !matches!(self.job.place, Place::Away(_)) {
                self.release();
            }
            self.resources.each().for_each(|resource| resource.attend(&mut self.job));
            self.moves.keeping.attend_kept(&mut self.job);
            if self.moves.keeping.attend_last_host(&self.job) {
                self.job.forget_last_host();
                self.gone(Fate::Home, "it is home");
                return Ok(());
            }
            self.attend_closes();
            let has_segments = !self.resources.ipc.segments.is_empty();
            self.resources.checkpoints.attend_checkpoints(&mut self.job, self.is_cut_off, has_segments);
            let has_checkpoints =
                self.resources.checkpoints.are_under_way() || self.job.has_planned_process();
            if matches!(self.job.place, Place::Home)
                && self.job.last_host.is_none()
                && !has_checkpoints
                && (self.job.has_checkpoints() || idle_since.elapsed() > Duration::from_secs(5))
            {
                self.gone(Fate::Home, "it stays at home");
                return Ok(());
            }
            let parent = self.resources.processes.parents_end();
            let doors = self.resources.sockets.doors(&self.job);
            let watched: Vec<_> = parent.into_iter().chain(doors.iter().map(|door| door.as_fd())).collect();
            self.job.inbox.wait(self.moves.keeping.room.wake_within(Duration::from_millis(200)), &watched)?;
        }
    }

    /// Tells the daemon when the guests begin to wait for their link, and when they go on.
    fn attend_silence(&mut self) {
        let is_silent = |away: &Away| away.host.link.silence() >= fencing::PAUSE_AFTER;
        let is_cut_off = matches!(&self.job.place, Place::Away(away) if is_silent(away));
        if std::mem::replace(&mut self.is_cut_off, is_cut_off) != is_cut_off {
            self.job.daemon.send(&HomeEvent::CutOff { is_cut_off });
        }
    }

    fn set_patience(&mut self, patience: Duration) {
        self.patience = patience;
        if let Place::Away(away) = &self.job.place {
            away.host.tell_terms(patience, self.write_lag, self.job.restarts());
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
                job,
                is_whole_job,
                is_client,
                is_asked_for,
            }) => {
                self.resources.ipc.is_asked_for = is_asked_for;
                self.resources.folders.is_whole_job = is_whole_job;
                (self.resources.sockets.relatives, self.resources.sockets.is_client) = (relatives, is_client);
                self.resources.sockets.job = job;
                let how = MoveParams { dry_run, manner, is_restless, is_plain };
                return Ok(order::order_move(self, id, target, how, Duration::from_millis(timeout_ms)));
            }
            // The thread that has read the order has noted it.
            Event::Order(HomeOrder::Cancel { .. }) => {}
            Event::Order(HomeOrder::LetGo) if matches!(self.job.place, Place::Home) => {
                self.job.forget_last_host();
                self.resources.checkpoints.give_way();
                self.gone(Fate::Home, "it moves with others");
                return Ok(true);
            }
            Event::Order(HomeOrder::LetGo | HomeOrder::Adopt { .. }) => {}
            Event::Order(HomeOrder::KeepSandbox { socket, first }) => self.reuse.wish(socket, first),
            Event::Order(HomeOrder::Patience { ms, write_lag_ms, first }) => {
                self.first = first.and_then(|first| Some((first, pidfd_open(first).ok()?)));
                self.write_lag = write_lag_ms.map_or(self.write_lag, Duration::from_millis);
                self.set_patience(Duration::from_millis(ms));
            }
            Event::Order(HomeOrder::Plan { plan, due_in_ms }) => {
                self.job.set_plan(plan, Duration::from_millis(due_in_ms));
                // The job may be away already. Its host must learn whether the job starts again after a loss.
                self.set_patience(self.patience);
            }
            Event::Order(HomeOrder::Checkpoint { id, destination }) => {
                self.resources.checkpoints.ask(id, destination)
            }
            // The main loop sees to these.
            Event::Written | Event::Rivals => {}
            Event::Closed(handle) => self.closed(handle),
            Event::Wanted(reason) if matches!(self.job.place, Place::Away(_)) => self.job.retreat(reason),
            Event::Wanted(_) => {}
            Event::Message(connection, message) => return self.serve(connection, message),
            Event::Lost(connection, _) if self.job.was_at(connection) => {
                self.job.forget_last_host();
                self.gone(Fate::Home, "it is home");
                return Ok(true);
            }
            Event::Lost(connection, why) => return Ok(self.host_lost(connection, &why)),
        }
        Ok(false)
    }

    fn gone(&mut self, how: Fate, detail: &str) {
        if std::mem::replace(&mut self.over, true) {
            return;
        }
        record::remove(&self.job.args.record);
        self.release();
        let told = self.job.daemon.send(&HomeEvent::Gone { how, detail: detail.into() });
        if !told && how == Fate::Lost {
            let (pid, epoch, node, pids) =
                (self.job.args.pid, self.job.epoch, self.job.args.name.clone(), self.job.pids.clone());
            let record = Record { pid, epoch, node, refilling: false, pids, lost: Some(detail.into()) };
            if let Err(error) = record::commit(&self.job.args.record, &record) {
                tracing::warn!(%error, "the next daemon will not know what has become of it");
            }
        }
    }
}
