//! The way home: the guest's image is rebuilt in the deputy, which then simply is the process again.

use super::frozen::{Frozen, park};
use super::listen::Parties;
use super::objects::Kept;
use super::peer::Host;
use super::pull::{self, Pull, Pulling};
use super::record::{self, Record};
use super::run::{Course, Phases};
use super::{Away, Home, How, Member, MoveError, Place, STEP_LIMIT};
use crate::commit::{HomeEvent, Outcome};
use crate::messages::control::MoveFigures;
use crate::messages::session::{StepKind, ToHost};
use crate::preflight;
use crate::target::arrivals::Arrivals;
use crate::target::intake::NO_ROOM;
use crate::target::{Ahead, ImageInput};
use api::move_options::{Manner, PostCopy};
use checkpoint::deputy::births;
use checkpoint::image::ProcessImage;
use checkpoint::image::stream::StreamReader;
use checkpoint::restore::MovingSockets;
use checkpoint::tracee::goes_on;
use homefs::HandleHold;
use linux::userfaultfd::Tracking;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

impl Home {
    pub(super) fn move_home(&mut self, id: u64, host: Host, how: How) -> Result<MoveFigures, MoveError> {
        let manner = match pull::is_possible() {
            true => how.manner,
            false => Manner { post_copy: PostCopy::Never, ..how.manner },
        };
        let epoch = self.next_epoch();
        let mut homewards = Homewards::new(Course::new(id, epoch, How { manner, ..how }), host.clone());
        homewards.memory.pages.inbound.intake.charge_to(self.pids.first().copied());
        let outcome = self.run_move(&mut homewards);
        if homewards.memory.pages.inbound.intake.is_full()
            && matches!(homewards.course.why, Some(MoveError::Failed(_)))
        {
            homewards.course.why = Some(MoveError::failed(NO_ROOM));
        }
        self.keeping.set_unfit(homewards.had_kept && homewards.unfit);
        let pulls = outcome == Outcome::Moved && homewards.pull.is_needed();
        if !pulls {
            homewards.memory.pages.inbound.end("the move is over");
        }
        homewards.empty_ahead(self);
        let Homewards { course, members, family, objects, released, tracking, memory, pull, hold, .. } =
            homewards;
        drop(hold);
        match outcome {
            Outcome::Moved if !released.is_empty() => {
                self.pids = released;
                self.place = Place::Home;
                if let Some(tracking) = tracking {
                    record::remove(&self.args.record);
                    self.remember(host, tracking, manner);
                    return Ok(course.made());
                }
                if let Some(view) = self.view.take() {
                    view.disconnect(host.view_connection);
                    view.release_all();
                }
                if pulls {
                    let (late_pages, begun) = (course.sent.late_pages, Instant::now());
                    self.pulling = Some(Pulling { host, pull, pages: memory.pages, late_pages, begun });
                } else {
                    host.link.close();
                }
                Ok(course.made())
            }
            // The guest was not frozen: all of it is where it was.
            _ if matches!(self.place, Place::Away(_)) => course.not_made(),
            _ if !members.is_empty() => {
                // A deputy that was parked again knows only of the stop in its image.
                host.ask_stops();
                let away = Away { host, members, family, objects, rest: None };
                // The daemon kills the processes of a record that is `refilling`, whoever has their PIDs by then.
                let (pid, node) = (self.args.pid, away.host.name.clone());
                let back = Record { pid, epoch, node, refilling: false, pids: away.pids(), lost: None };
                if let Err(error) = record::commit(&self.args.record, &back) {
                    tracing::warn!(%error, "the record could not be set right");
                }
                self.place = Place::Away(Box::new(away));
                course.not_made()
            }
            _ => {
                host.kill_guest(None);
                host.link.close();
                self.place = Place::Gone;
                let was_frozen = course.is_frozen();
                Err(match course.why {
                    Some(MoveError::Ended) | None => MoveError::Ended,
                    // The job has ended by itself, or with its host: `in_truth` tells which.
                    Some(why) if !was_frozen => why,
                    Some(why) => MoveError::Destroyed(why.to_string()),
                })
            }
        }
    }
}

impl Home {
    /// Makes the deputies of lost guests the processes of a checkpoint, and lets them run. If that fails, they stay deputies.
    pub(super) fn fill_from(
        &mut self,
        images: &mut [ProcessImage],
        stream: &mut StreamReader<impl ImageInput>,
    ) -> Result<(), MoveError> {
        let Place::Away(away) = std::mem::replace(&mut self.place, Place::Gone) else {
            return Err(MoveError::Ended);
        };
        let Away { host, members, family, objects, .. } = *away;
        let course = Course::new(0, self.next_epoch(), How::default());
        let mut homewards =
            Homewards { members, family, objects, takes_locks: true, ..Homewards::new(course, host) };
        homewards.memory.pages.inbound.intake.charge_to(images.first().map(|image| image.pid));
        if let Err(error) = homewards.fill(self, images, stream) {
            homewards.abort_target(self);
            let Homewards { host, members, family, objects, .. } = homewards;
            self.place = Place::Away(Box::new(Away { host, members, family, objects, rest: None }));
            return Err(error);
        }
        homewards.commit(self);
        if let Some(error) = &homewards.course.why {
            tracing::error!(pid = self.args.pid, %error, "a process did not go on from its checkpoint");
        }
        (self.pids, self.place) = (homewards.released, Place::Home);
        Ok(())
    }
}

/// A move home. The target is the deputy, here.
pub(super) struct Homewards {
    pub(super) course: Course,
    pub(super) host: Host,
    pub(super) arrivals: Option<Arrivals>,
    hold: Option<HandleHold>,
    /// Memory that is placed in the deputies ahead. It is armed if the host is to retain the process' memory when the
    /// process is home.
    pub(super) memory: Ahead,
    /// Memory that comes when the processes run here.
    pub(super) pull: Pull,
    /// The parked deputies, since the freeze.
    pub(super) members: Vec<Member>,
    pub(super) family: BTreeSet<i32>,
    pub(super) objects: Kept,
    /// Copies of the sockets that were given to the deputies, until the commit.
    pub(super) sockets: MovingSockets,
    /// Deputies that are frozen, then filled, and not yet released; in the order of the image.
    pub(super) frozen: Vec<Frozen>,
    /// The latest time that a guest had on its clock when it was frozen, ns.
    pub(super) seen_ns: u64,
    /// All deputies are filled.
    pub(super) filled: bool,
    /// PIDs of the processes that run here again.
    released: Vec<i32>,
    /// Tracks what the process writes from its return on.
    pub(super) tracking: Option<Tracking>,
    /// Some deputies had retained their memory.
    pub(super) had_kept: bool,
    /// Some memory that came could not be placed in the deputies.
    pub(super) unfit: bool,
    /// The deputies do not have the POSIX locks that the images name.
    pub(super) takes_locks: bool,
}

impl Phases for Homewards {
    fn course(&mut self) -> &mut Course {
        &mut self.course
    }

    fn target_name(&self, home: &Home) -> String {
        home.args.name.clone()
    }

    fn is_incomplete(&self) -> bool {
        self.pull.is_needed()
    }

    fn prepare(&mut self, _: &mut Home) -> Vec<HomeEvent> {
        vec![HomeEvent::Prepared]
    }

    fn pre_copy(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.progress(self.course.id, "pre-copy", 0, 0);
        match self.begin_to_read(home) {
            Ok(kept) => {
                self.offer_backlog(home);
                // A link that is lost shows in the next step.
                let _ = self.host.tell(&ToHost::TakesDescriptors(self.course.epoch));
                let step = StepKind::PreCopy { manner: self.course.manner, kept };
                self.course.tell_source(home, &self.host, step)
            }
            Err(error) => {
                self.course.why = Some(error);
                vec![HomeEvent::TargetFailed]
            }
        }
    }

    fn freeze(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.progress(self.course.id, "freezing", 0, 0);
        home.view.iter().for_each(|view| view.await_directories());
        let tops = home.tops();
        self.course.freezes();
        let Place::Away(away) = std::mem::replace(&mut home.place, Place::Gone) else {
            self.course.explain(MoveError::Ended);
            return vec![HomeEvent::SourceLost];
        };
        (self.members, self.family, self.objects) = (away.members, away.family, away.objects);
        let mut events = self.course.tell_source(home, &self.host, StepKind::Freeze { tops });
        if events.is_empty() {
            events.extend(self.receive(home));
        }
        events
    }

    fn commit(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.progress(self.course.id, "committing", self.course.sent.bytes, self.course.sent.wire_bytes);
        if !self.filled {
            return vec![HomeEvent::TargetFailed];
        }
        let first = self.frozen.first().map_or(home.args.pid, |frozen| frozen.tracee.pid());
        preflight::await_clock(self.seen_ns, || preflight::clocks_of_ns(first).0);
        home.stand_down();
        self.sockets = MovingSockets::default();
        self.keep_cpu_times(home);
        // A file that a process closes must be closed: a program that was just written could not be run otherwise.
        home.view.iter().for_each(|view| view.release_but(home.terminal));
        // Children are released first, so that a parent that waits for one finds it at work.
        for Frozen { tracee, .. } in std::mem::take(&mut self.frozen).into_iter().rev() {
            self.released.insert(0, tracee.pid());
            if let Err(error) = tracee.release() {
                // The deputy has ended just now. Its guest must not go on without it.
                self.course.why = Some(error.into());
            }
        }
        vec![HomeEvent::Running]
    }

    fn forget(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        self.tracking = self.tracking.take().filter(|_| self.released.len() == 1);
        let keep = self.tracking.is_some();
        if !keep {
            home.silence(&self.host);
        }
        self.course.tell_source(home, &self.host, StepKind::Forget { keep })
    }

    fn abort_target(&mut self, home: &mut Home) {
        home.addresses.take_back();
        self.pull.give_up();
        let mut all = std::mem::take(&mut self.frozen);
        let mut members = Vec::with_capacity(all.len());
        while let Some(frozen) = all.pop() {
            let pid = frozen.tracee.pid();
            if !goes_on(pid) {
                self.host.kill_guest(Some(pid));
                continue;
            }
            if frozen.is_new {
                // The process lives on, as the native of its host that it was before.
                let above = all.iter().position(|other| other.image.pid == frozen.image.ppid).unwrap_or(0);
                if let Some(parent) = all.get_mut(above)
                    && let Err(error) = births::unmake(&mut parent.tracee, frozen.tracee)
                {
                    tracing::error!(pid, %error, "a deputy that is not needed stays");
                }
                continue;
            }
            if let Some(view) = &home.view {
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
        home.bar_segments_again();
    }

    fn abort_source(&mut self, home: &mut Home) {
        let abort = self.course.abort();
        self.course.tell_source(home, &self.host, abort);
    }

    fn wait(&mut self, home: &mut Home) -> HomeEvent {
        if !self.course.is_frozen() {
            return self.follow(home);
        }
        let heard =
            home.hear(self.parties(), Some(Instant::now() + STEP_LIMIT + crate::time_for(home.pids.len())));
        if let (HomeEvent::Sent, false, Some(why)) = (heard.event, self.filled, &self.course.why) {
            // The source has sent everything, and it could not be read here. There is nothing more to wait
            // for while the process is frozen.
            tracing::warn!(pid = home.args.pid, %why, "a guest that comes home could not be received");
            self.unfit = true;
            return HomeEvent::TargetFailed;
        }
        match self.course.heard(heard) {
            HomeEvent::Sent if self.filled => self.take_backlog(home),
            event => event,
        }
    }

    fn cut_target(&mut self) {}
}

impl Homewards {
    fn new(course: Course, host: Host) -> Homewards {
        Homewards {
            course,
            host,
            arrivals: None,
            hold: None,
            memory: Ahead::new(Arc::default(), false),
            pull: Pull::new(),
            members: Vec::new(),
            family: BTreeSet::new(),
            objects: Kept::default(),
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

    pub(super) fn parties(&self) -> Parties {
        let Course { epoch, .. } = self.course;
        Parties { epoch, source: Some(self.host.number), target: None, are_frozen: self.course.is_frozen() }
    }

    /// Fills the deputies with what comes. `None`: the stream broke, and the source will say why.
    fn receive(&mut self, home: &mut Home) -> Option<HomeEvent> {
        let reader = match self.read_last(home) {
            Ok(reader) => reader,
            Err(error) => {
                self.course.explain(error);
                return None;
            }
        };
        let mut broken = |error: &dyn std::fmt::Display| {
            self.course.explain(MoveError::Failed(format!("the image did not arrive: {error}")));
            None
        };
        let mut stream = match StreamReader::new(reader) {
            Ok(stream) => stream,
            Err(error) => return broken(&error),
        };
        let mut images = match stream.states() {
            Ok(images) => images,
            Err(error) => return broken(&error),
        };
        // Until the guests stood, their closes had to end their locks.
        self.hold = home.view.as_ref().map(|view| view.hold());
        home.progress(self.course.id, "copying", 0, 0);
        match self.fill(home, &mut images, &mut stream) {
            Ok(()) => Some(HomeEvent::Ready),
            Err(error) => {
                self.course.why = Some(error);
                Some(HomeEvent::TargetFailed)
            }
        }
    }
}

pub(super) fn no_view() -> MoveError {
    MoveError::Failed("there is no home view".into())
}
