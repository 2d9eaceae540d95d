//! One move, from its beginning to its end.
//!
//! The phases are the methods of [`Phases`], in their order there. Source and target may each be another node's
//! shepherd or this very process, so there are three kinds of move: [`super::move_out`], [`super::move_home`] and
//! [`super::move_over`]. [`Home::run_move`] feeds events to home's state machine of [`crate::commit`], which decides
//! what follows from each.

use super::listen::Heard;
use super::peer::Host;
use super::record::{self, Record};
use super::{Home, How, MoveError, Place};
use crate::commit::{Home as Machine, HomeAction, HomeEvent, Order, Outcome};
use crate::host;
use crate::messages::control::MoveFigures;
use crate::messages::session::{SendFigures, StepKind};
use api::move_options::Manner;
use std::collections::VecDeque;
use std::io;
use std::time::Instant;

/// The phases of a move. Each returns the events that have happened by then.
pub(super) trait Phases {
    /// The state that every kind of move has.
    fn course(&mut self) -> &mut Course;
    /// The name of the node where the processes will run.
    fn target_name(&self, home: &Home) -> String;

    /// 1. The target makes a place for the processes.
    fn prepare(&mut self, home: &mut Home) -> Vec<HomeEvent>;
    /// 2. The source sends memory while the processes run.
    fn pre_copy(&mut self, home: &mut Home) -> Vec<HomeEvent>;
    /// 3. The source freezes the processes and sends the rest. The target rebuilds them.
    fn freeze(&mut self, home: &mut Home) -> Vec<HomeEvent>;
    /// 4. The commit is on disk, and the target lets the processes run.
    fn commit(&mut self, home: &mut Home) -> Vec<HomeEvent>;
    /// 5. The source gives up its copy.
    fn forget(&mut self, home: &mut Home) -> Vec<HomeEvent>;

    /// The move is off: the target throws its copy away.
    fn abort_target(&mut self, home: &mut Home);
    /// The move is off: the source lets the processes run on.
    fn abort_source(&mut self, home: &mut Home);

    /// Waits for the next event.
    fn wait(&mut self, home: &mut Home) -> HomeEvent;
    /// Closes the link to the target, so that nothing more is heard from there.
    fn cut_target(&mut self);
    /// Whether the processes will run at home without a part of their memory, which only this shepherd can get.
    fn is_incomplete(&self) -> bool {
        false
    }
}

/// The course of a move of any kind.
pub(super) struct Course {
    /// The daemon's number of the move.
    pub id: u64,
    pub epoch: u64,
    pub dry_run: bool,
    pub manner: Manner,
    /// Figures of what the source has sent.
    pub sent: SendFigures,
    /// Why the move will fail.
    pub why: Option<MoveError>,
    /// When the processes were frozen.
    frozen: Option<Instant>,
    /// When the target had rebuilt them.
    ready: Option<Instant>,
    figures: Option<MoveFigures>,
}

impl Course {
    pub fn new(id: u64, epoch: u64, how: How) -> Course {
        let How { dry_run, manner, .. } = how;
        let sent = SendFigures::default();
        Course { id, epoch, dry_run, manner, sent, why: None, frozen: None, ready: None, figures: None }
    }

    /// Notes why the move will fail, unless a reason is known already.
    pub fn explain(&mut self, why: MoveError) {
        self.why.get_or_insert(why);
    }

    /// The freeze begins.
    pub fn freezes(&mut self) {
        self.frozen = Some(Instant::now());
    }

    pub fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// Tells a target on another node a step of the move.
    pub fn tell_target(&mut self, target: &Host, step: StepKind) -> Vec<HomeEvent> {
        match target.step(self.epoch, step) {
            Ok(()) => Vec::new(),
            Err(error) => {
                self.explain(error);
                vec![HomeEvent::TargetLost]
            }
        }
    }

    /// Tells a source on another node a step of the move.
    pub fn tell_source(&mut self, home: &mut Home, source: &Host, step: StepKind) -> Vec<HomeEvent> {
        match source.step(self.epoch, step) {
            Ok(()) => Vec::new(),
            Err(error) => {
                let error = home.why_lost(self.epoch, source.number, self.is_frozen(), error);
                self.explain(error);
                vec![HomeEvent::SourceLost]
            }
        }
    }

    /// The step that calls the move off.
    pub fn abort(&self) -> StepKind {
        StepKind::Abort { why: self.why.as_ref().map_or("a dry run".to_string(), ToString::to_string) }
    }

    /// Notes what another node has told. Its own reason replaces an error that this node has met meanwhile.
    pub fn heard(&mut self, heard: Heard) -> HomeEvent {
        self.why = heard.error.or(self.why.take());
        self.sent = heard.figures.unwrap_or(std::mem::take(&mut self.sent));
        heard.event
    }

    /// Takes the time at which an event comes.
    fn time(&mut self, event: HomeEvent) {
        match event {
            HomeEvent::Ready => self.ready = Some(Instant::now()),
            HomeEvent::Running => self.measure(),
            _ => {}
        }
    }

    fn measure(&mut self) {
        let (Some(frozen), sent) = (self.frozen, &self.sent) else { return };
        self.figures = Some(MoveFigures {
            bytes: sent.bytes,
            wire_bytes: sent.wire_bytes,
            pages: sent.pages,
            rounds: sent.rounds.len().max(1) as u32,
            total_us: 0,
            freeze_us: frozen.elapsed().as_micros() as u64,
            round_list: sent.rounds.clone(),
            stop_us: sent.stop_us,
            state_us: sent.state_us,
            commit_us: self.ready.map_or(0, |ready| ready.elapsed().as_micros() as u64),
            post_copy: None,
        });
    }

    /// The figures of a move that was made.
    pub fn made(self) -> MoveFigures {
        self.figures.unwrap_or_default()
    }

    /// The result of a move that was not made: the figures of a dry run, or the reason.
    pub fn not_made(self) -> Result<MoveFigures, MoveError> {
        match (self.why, self.figures) {
            (None, Some(figures)) if self.dry_run => Ok(figures),
            (why, _) => Err(why.unwrap_or(MoveError::Failed("the move was given up".into()))),
        }
    }
}

impl Home {
    /// Runs a move to its end.
    pub(super) fn run_move(&mut self, phases: &mut dyn Phases) -> Outcome {
        self.limit.begin();
        let mut machine = Machine::default();
        let mut events = VecDeque::from([HomeEvent::Begin]);
        loop {
            let event = match events.pop_front() {
                Some(event) => event,
                None => phases.wait(self),
            };
            phases.course().time(event);
            let mut outcome = None;
            for action in machine.step(event) {
                match action {
                    HomeAction::ToTarget(Order::Abort) => phases.abort_target(self),
                    HomeAction::ToSource(Order::Abort) => {
                        if matches!(self.place, Place::Home) {
                            self.stand_down();
                        }
                        phases.abort_source(self);
                    }
                    HomeAction::ToTarget(order) | HomeAction::ToSource(order) => {
                        events.extend(self.begin_phase(phases, order));
                    }
                    // A dry run does everything but the commit.
                    HomeAction::Record if phases.course().dry_run => {
                        phases.course().measure();
                        events.push_back(HomeEvent::TimedOut);
                    }
                    HomeAction::Record => events.push_back(self.record_commit(phases)),
                    HomeAction::AwaitLease => {
                        phases.cut_target();
                        // The target hears nothing from home from here on, and pauses its guest for good.
                        std::thread::sleep(host::SILENCE_LIMIT + host::LEASE_LIMIT);
                        events.push_back(HomeEvent::LeaseExpired);
                    }
                    HomeAction::Finish(end) => outcome = Some(end),
                    HomeAction::Ignore(event) => tracing::debug!(?event, "nothing follows from this"),
                }
            }
            if let Some(outcome) = outcome {
                return outcome;
            }
        }
    }

    fn begin_phase(&mut self, phases: &mut dyn Phases, order: Order) -> Vec<HomeEvent> {
        match order {
            Order::Prepare => phases.prepare(self),
            Order::PreCopy => phases.pre_copy(self),
            Order::Freeze => phases.freeze(self),
            Order::Commit => {
                self.limit.commit();
                phases.commit(self)
            }
            Order::Forget => phases.forget(self),
            Order::Abort => Vec::new(),
        }
    }

    /// Writes the commit to disk.
    fn record_commit(&self, phases: &mut dyn Phases) -> HomeEvent {
        let (node, refilling) = (phases.target_name(self), phases.is_incomplete());
        let course = phases.course();
        let Err(error) = self.record(course.epoch, node, refilling) else { return HomeEvent::Recorded };
        let path = self.args.record.display();
        course.explain(MoveError::Failed(format!("the commit cannot be written to {path}: {error}")));
        HomeEvent::RecordFailed
    }

    fn record(&self, epoch: u64, node: String, refilling: bool) -> io::Result<()> {
        let (pid, pids) = (self.args.pid, self.pids.clone());
        record::commit(&self.args.record, &Record { pid, epoch, node, refilling, pids, lost: None })
    }
}
