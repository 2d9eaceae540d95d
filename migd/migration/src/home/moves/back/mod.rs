//! The way home: the guest's image is rebuilt in the deputy, which then simply is the process again.

mod ahead;
mod backlog;
mod family;
mod frozen;
pub mod pull;
mod refill;

use super::phases::{self, MoveState, Phases};
use super::{MoveParams, STEP_LIMIT};
use crate::error::MoveError;
use crate::home::Home;
use crate::home::listen::Parties;
use crate::job::Place;
use crate::job::deputies::{Away, Member};
use crate::job::host_link::HostLink;
use crate::job::objects::KeptObjects;
use crate::job::record::{self, Record};
use crate::transfer::commit::{HomeEvent, Outcome};
use crate::transfer::target::arrivals::Arrivals;
use crate::transfer::target::{Ahead, ImageInput};
use api::move_options::{Manner, PostCopy};
use checkpoint::deputy::children;
use checkpoint::image::ProcessImage;
use checkpoint::image::stream::{StreamError, StreamReader};
use checkpoint::restore::MovingSockets;
use checkpoint::tracee::{cpu_usage, goes_on};
use frozen::{Frozen, park};
use homefs::HandleHold;
use linux::userfaultfd::Tracking;
use machine::cpu_limit::Elsewhere;
use machine::intake::NO_ROOM;
use machine::process;
use pull::{Pull, Pulling};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;
use wire::control::{self, MoveFigures};
use wire::session::{StepKind, ToHost};

pub fn move_home(
    home: &mut Home,
    id: u64,
    host: HostLink,
    params: MoveParams,
) -> Result<MoveFigures, MoveError> {
    let manner = match pull::is_possible() {
        true => params.manner,
        false => Manner { post_copy: PostCopy::Never, ..params.manner },
    };
    let epoch = home.job.next_epoch();
    let mut way = MoveHome::new(MoveState::new(id, epoch, MoveParams { manner, ..params }), host.clone());
    way.memory.pages.inbound.intake.charge_to(home.job.pids.first().copied());
    let outcome = phases::run_move(home, &mut way);
    if way.memory.pages.inbound.intake.is_full() && matches!(way.move_state.why, Some(MoveError::Failed(_))) {
        way.move_state.why = Some(MoveError::failed(NO_ROOM));
    }
    home.moves.keeping.unfit = way.had_kept && way.unfit;
    let pulls = outcome == Outcome::Moved && way.pull.is_needed();
    if !pulls {
        way.memory.pages.inbound.end("the move is over");
    }
    way.empty_ahead(home);
    let MoveHome { move_state, members, family, objects, released, tracking, memory, pull, hold, .. } = way;
    drop(hold);
    match outcome {
        Outcome::Moved if !released.is_empty() => {
            home.job.set_pids(released);
            home.job.place = Place::Home;
            if let Some(tracking) = tracking {
                record::remove(&home.job.args.record);
                home.job.remember(host, tracking, manner);
                return Ok(move_state.made());
            }
            if let Some(view) = home.job.view.take() {
                view.disconnect(host.view_connection);
                view.release_all();
            }
            if pulls {
                let (late_pages, begun) = (move_state.sent.late_pages, Instant::now());
                home.moves.pulling = Some(Pulling { host, pull, pages: memory.pages, late_pages, begun });
            } else {
                host.link.close();
            }
            Ok(move_state.made())
        }
        // The guest was not frozen: all of it is where it was.
        _ if matches!(home.job.place, Place::Away(_)) => move_state.not_made(),
        _ if !members.is_empty() => {
            // A deputy that was parked again knows only of the stop in its image.
            host.ask_stops();
            let away =
                Away { host, members, family, numbers: home.job.top.numbers.clone(), objects, rest: None };
            // The daemon kills the processes of a record that is `refilling`, whoever has their PIDs by then.
            let (pid, node) = (home.job.args.pid, away.host.name.clone());
            let back = Record { pid, epoch, node, refilling: false, pids: away.pids(), lost: None };
            if let Err(error) = record::commit(&home.job.args.record, &back) {
                tracing::warn!(%error, "the record could not be set right");
            }
            home.job.place = Place::Away(Box::new(away));
            move_state.not_made()
        }
        _ => {
            host.kill_guest(None);
            host.link.close();
            home.job.place = Place::Gone;
            let was_frozen = move_state.is_frozen();
            Err(match move_state.why {
                Some(MoveError::Ended) | None => MoveError::Ended,
                // The job has ended by itself, or with its host: `in_truth` tells which.
                Some(why) if !was_frozen => why,
                Some(why) => MoveError::Destroyed(why.to_string()),
            })
        }
    }
}

/// Makes the deputies of lost guests the processes of a checkpoint, and lets them run. If that fails, they stay deputies.
pub fn fill_from(
    home: &mut Home,
    images: &mut [ProcessImage],
    stream: &mut StreamReader<impl ImageInput>,
) -> Result<(), MoveError> {
    let Place::Away(away) = std::mem::replace(&mut home.job.place, Place::Gone) else {
        return Err(MoveError::Ended);
    };
    let Away { host, members, family, numbers, objects, .. } = *away;
    let move_state = MoveState::new(0, home.job.next_epoch(), MoveParams::default());
    let mut way = MoveHome { members, family, objects, takes_locks: true, ..MoveHome::new(move_state, host) };
    way.memory.pages.inbound.intake.charge_to(way.members.first().map(|member| member.deputy.pid()));
    if let Err(error) = way.fill(home, images, stream) {
        way.abort_target(home);
        let MoveHome { host, members, family, objects, .. } = way;
        home.job.place = Place::Away(Box::new(Away { host, members, family, numbers, objects, rest: None }));
        return Err(error);
    }
    way.commit(home);
    if let Some(error) = &way.move_state.why {
        tracing::error!(pid = home.job.args.pid, %error, "a process did not go on from its checkpoint");
    }
    home.job.set_pids(way.released);
    home.job.place = Place::Home;
    Ok(())
}

/// A move home. The target is the deputy, here.
pub struct MoveHome {
    pub move_state: MoveState,
    pub host: HostLink,
    pub arrivals: Option<Arrivals>,
    hold: Option<HandleHold>,
    /// Memory that is placed in the deputies ahead. It is armed if the host is to retain the process' memory when the
    /// process is home.
    pub memory: Ahead,
    /// Memory that comes when the processes run here.
    pub pull: Pull,
    /// The parked deputies, since the freeze.
    pub members: Vec<Member>,
    pub family: BTreeSet<i32>,
    pub objects: KeptObjects,
    /// Copies of the sockets that were given to the deputies, until the commit.
    pub sockets: MovingSockets,
    /// Deputies that are frozen, then filled, and not yet released; in the order of the image.
    pub frozen: Vec<Frozen>,
    /// The latest time that a guest had on its clock when it was frozen, ns.
    pub seen_ns: u64,
    /// All deputies are filled.
    pub filled: bool,
    /// PIDs of the processes that run here again.
    released: Vec<i32>,
    /// Tracks what the process writes from its return on.
    pub tracking: Option<Tracking>,
    /// Some deputies had retained their memory.
    pub had_kept: bool,
    /// Some memory that came could not be placed in the deputies.
    pub unfit: bool,
    /// The deputies do not have the POSIX locks that the images name.
    pub takes_locks: bool,
}

impl Phases for MoveHome {
    fn move_state(&mut self) -> &mut MoveState {
        &mut self.move_state
    }

    fn target_name(&self, home: &Home) -> String {
        home.job.args.name.clone()
    }

    fn is_incomplete(&self) -> bool {
        self.pull.is_needed()
    }

    fn prepare(&mut self, _: &mut Home) -> Vec<HomeEvent> {
        vec![HomeEvent::Prepared]
    }

    fn pre_copy(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.job.progress(self.move_state.id, "pre-copy", 0, 0);
        home.resources.address.expect_return();
        // Mapped files are opened ahead.
        let caught_up = home.resources.folders.catch_up(&home.job).map_err(MoveError::Failed);
        match caught_up.and_then(|()| self.begin_to_read(home)) {
            Ok(kept) => {
                self.offer_backlog(home);
                // A link that is lost shows in the next step.
                let _ = self.host.tell(&ToHost::TakesDescriptors(self.move_state.epoch));
                let step = StepKind::PreCopy { manner: self.move_state.manner, kept, may_settle: false };
                self.move_state.tell_source(home, &self.host, step)
            }
            Err(error) => {
                self.move_state.why = Some(error);
                vec![HomeEvent::TargetFailed]
            }
        }
    }

    fn freeze(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.job.progress(self.move_state.id, "freezing", 0, 0);
        home.job.view.iter().for_each(|view| view.await_directories());
        home.resources.each().for_each(|resource| resource.begin_freeze());
        let tops = home.job.tops();
        self.move_state.freezes();
        let Place::Away(away) = std::mem::replace(&mut home.job.place, Place::Gone) else {
            self.move_state.explain(MoveError::Ended);
            return vec![HomeEvent::SourceLost];
        };
        (self.members, self.family, self.objects) = (away.members, away.family, away.objects);
        let mut events = self.move_state.tell_source(home, &self.host, StepKind::Freeze { tops });
        if events.is_empty() {
            events.extend(self.receive(home));
        }
        events
    }

    fn commit(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        self.move_state.report_commit(home);
        if !self.filled {
            return vec![HomeEvent::TargetFailed];
        }
        let first = self.frozen.first().map_or(home.job.top.pid, |frozen| frozen.tracee.pid());
        process::await_clock(self.seen_ns, || process::clocks_of_ns(first).0);
        home.release();
        home.resources.address.open();
        self.sockets = MovingSockets::default();
        self.keep_cpu_times(home);
        // A file that a process closes must be closed: a program that was just written could not be run otherwise.
        home.job.view.iter().for_each(|view| view.release_but(home.resources.terminal.handle));
        // Children are released first, so that a parent that waits for one finds it at work.
        for Frozen { tracee, .. } in std::mem::take(&mut self.frozen).into_iter().rev() {
            self.released.insert(0, tracee.pid());
            if let Err(error) = tracee.release() {
                // The deputy has ended just now. Its guest must not go on without it.
                self.move_state.why = Some(error.into());
            }
        }
        vec![HomeEvent::Running]
    }

    fn forget(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        self.tracking = self.tracking.take().filter(|_| self.released.len() == 1);
        let keep = self.tracking.is_some();
        if !keep {
            home.job.silence(&self.host);
        }
        self.move_state.tell_source(home, &self.host, StepKind::Forget { keep })
    }

    fn abort_target(&mut self, home: &mut Home) {
        self.pull.give_up();
        let mut all = std::mem::take(&mut self.frozen);
        let mut members = Vec::with_capacity(all.len());
        while let Some(frozen) = all.pop() {
            let pid = frozen.image.pid;
            if !goes_on(frozen.tracee.pid()) {
                self.host.kill_guest(Some(pid));
                continue;
            }
            if frozen.is_new {
                // The process lives on, as the local child of its host that it was before.
                let above = all.iter().position(|other| other.image.pid == frozen.image.ppid).unwrap_or(0);
                if let Some(parent) = all.get_mut(above)
                    && let Err(error) = children::unmake(&mut parent.tracee, frozen.tracee)
                {
                    tracing::error!(pid, %error, "a deputy that is not needed stays");
                }
                continue;
            }
            if let Some(view) = &home.job.view {
                // The deputy has to close the files that it was given when its guest does.
                frozen.carried.fds.values().for_each(|&handle| _ = view.shared_with_deputy(handle));
            }
            match park(frozen) {
                Some(member) => members.push(member),
                None => self.host.kill_guest(Some(pid)),
            }
        }
        // Parents come first.
        self.members.extend(members.into_iter().rev());
        self.objects.empty();
        home.resources.each().for_each(|resource| resource.stay_away(&home.job));
    }

    fn abort_source(&mut self, home: &mut Home) {
        self.move_state.tell_source(home, &self.host, self.move_state.abort());
    }

    fn wait(&mut self, home: &mut Home) -> HomeEvent {
        if !self.move_state.is_frozen() {
            return self.follow(home);
        }
        let heard = home
            .hear(self.parties(), Some(Instant::now() + STEP_LIMIT + crate::time_for(home.job.pids.len())));
        if let (HomeEvent::Sent, false, Some(why)) = (heard.event, self.filled, &self.move_state.why) {
            // The source has sent everything, and it could not be read here. There is nothing more to wait
            // for while the process is frozen.
            tracing::warn!(pid = home.job.args.pid, %why, "a guest that comes home could not be received");
            self.unfit = true;
            return HomeEvent::TargetFailed;
        }
        match self.move_state.heard(heard) {
            HomeEvent::Sent if self.filled => self.take_backlog(home),
            event => event,
        }
    }

    fn cut_target(&mut self) {}
}

impl MoveHome {
    fn new(move_state: MoveState, host: HostLink) -> MoveHome {
        MoveHome {
            move_state,
            host,
            arrivals: None,
            hold: None,
            memory: Ahead::new(Arc::default(), false),
            pull: Pull::new(),
            members: Vec::new(),
            family: BTreeSet::new(),
            objects: KeptObjects::default(),
            sockets: MovingSockets::default(),
            frozen: Vec::new(),
            seen_ns: 0,
            filled: false,
            released: Vec::new(),
            had_kept: false,
            tracking: None,
            unfit: false,
            takes_locks: false,
        }
    }

    pub fn parties(&self) -> Parties {
        let (epoch, are_frozen) = (self.move_state.epoch, self.move_state.is_frozen());
        Parties { epoch, source: Some(self.host.number), target: None, are_frozen }
    }

    /// Fills the deputies with what comes. `None`: the stream broke, and the source will say why.
    fn receive(&mut self, home: &mut Home) -> Option<HomeEvent> {
        let read = self.read_last(home).and_then(|reader| {
            let mut stream = StreamReader::new(reader).map_err(not_arrived)?;
            let images = stream.states().map_err(not_arrived)?;
            Ok((stream, images))
        });
        let (mut stream, mut images) = read.map_err(|error| self.move_state.explain(error)).ok()?;
        // Until the guests were frozen, their closes had to end their locks.
        self.hold = home.job.view.as_ref().map(|view| view.hold());
        home.job.progress(self.move_state.id, "copying", 0, 0);
        match self.fill(home, &mut images, &mut stream) {
            Ok(()) => Some(HomeEvent::Ready),
            Err(error) => {
                self.move_state.why = Some(error);
                Some(HomeEvent::TargetFailed)
            }
        }
    }

    /// Lets the CPU times of the filled deputies go on. The daemon applies `ulimit -t` to them.
    fn keep_cpu_times(&self, home: &Home) {
        let family = || self.frozen.iter().map(|frozen| (&frozen.tracee, &frozen.image));
        cpu_usage::go_on(family());
        let times = family()
            .map(|(deputy, image)| (deputy.process(), Elsewhere::of(deputy.process(), image)))
            .collect();
        home.job.daemon.send(&control::HomeEvent::UsedElsewhere { times });
    }
}

fn not_arrived(error: StreamError) -> MoveError {
    MoveError::Failed(format!("the image did not arrive: {error}"))
}
