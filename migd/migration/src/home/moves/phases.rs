//! One move, from its beginning to its end.
//!
//! The phases are the methods of [`Phases`], in their order there. Source and target may each be another node's
//! shepherd or this very process, so there are three kinds of move: [`super::out`], [`super::back`] and
//! [`super::over`]. [`run_move`] feeds events to home's state machine of [`crate::transfer::commit`], which decides
//! what follows from each.

use super::MoveParams;
use crate::error::MoveError;
use crate::home::Home;
use crate::home::listen::Heard;
use crate::host;
use crate::job::Place;
use crate::job::host_link::HostLink;
use crate::transfer::commit::{self, HomeAction, HomeEvent, Order, Outcome};
use api::move_options::Manner;
use std::collections::VecDeque;
use std::time::Instant;
use wire::control::MoveFigures;
use wire::session::{SendFigures, StepKind};

/// The phases of a move. Each returns the events that have happened by then.
pub trait Phases {
    /// The state that every kind of move has.
    fn move_state(&mut self) -> &mut MoveState;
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

/// The state that a move of any kind has.
pub struct MoveState {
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

impl MoveState {
    pub fn new(id: u64, epoch: u64, params: MoveParams) -> MoveState {
        let MoveParams { dry_run, manner, .. } = params;
        let sent = SendFigures::default();
        MoveState { id, epoch, dry_run, manner, sent, why: None, frozen: None, ready: None, figures: None }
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
    pub fn tell_target(&mut self, target: &HostLink, step: StepKind) -> Vec<HomeEvent> {
        match target.step(self.epoch, step) {
            Ok(()) => Vec::new(),
            Err(error) => {
                self.explain(error);
                vec![HomeEvent::TargetLost]
            }
        }
    }

    /// Tells a source on another node a step of the move.
    pub fn tell_source(&mut self, home: &mut Home, source: &HostLink, step: StepKind) -> Vec<HomeEvent> {
        match source.step(self.epoch, step) {
            Ok(()) => Vec::new(),
            Err(error) => {
                let error = home.why_lost(self.epoch, source.number, self.is_frozen(), error);
                self.explain(error);
                vec![HomeEvent::SourceLost]
            }
        }
    }

    /// Tells the daemon that the move is being committed.
    pub fn report_commit(&self, home: &Home) {
        home.job.progress(self.id, "committing", self.sent.bytes, self.sent.wire_bytes);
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
            ..MoveFigures::default()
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

/// Runs a move to its end.
pub fn run_move(home: &mut Home, phases: &mut dyn Phases) -> Outcome {
    home.moves.limit.is_committed = false;
    let mut machine = commit::Home::default();
    let mut events = VecDeque::from([HomeEvent::Begin]);
    loop {
        let event = match events.pop_front() {
            Some(event) => event,
            None => phases.wait(home),
        };
        phases.move_state().time(event);
        let mut outcome = None;
        for action in machine.step(event) {
            match action {
                HomeAction::ToTarget(Order::Abort) => phases.abort_target(home),
                HomeAction::ToSource(Order::Abort) => {
                    if matches!(home.job.place, Place::Home) {
                        home.release();
                    }
                    phases.abort_source(home);
                }
                HomeAction::ToTarget(order) | HomeAction::ToSource(order) => {
                    events.extend(begin_phase(home, phases, order));
                }
                // A dry run does everything but the commit.
                HomeAction::Record if phases.move_state().dry_run => {
                    phases.move_state().measure();
                    events.push_back(HomeEvent::TimedOut);
                }
                HomeAction::Record => events.push_back(record_commit(home, phases)),
                HomeAction::AwaitFence => {
                    phases.cut_target();
                    // The target hears nothing from home from here on, and pauses its guest for good.
                    std::thread::sleep(host::SILENCE_LIMIT + host::FENCE_LIMIT);
                    events.push_back(HomeEvent::FenceElapsed);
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

fn begin_phase(home: &mut Home, phases: &mut dyn Phases, order: Order) -> Vec<HomeEvent> {
    match order {
        Order::Prepare => phases.prepare(home),
        Order::PreCopy => phases.pre_copy(home),
        Order::Freeze => phases.freeze(home),
        Order::Commit => {
            home.moves.limit.is_committed = true;
            phases.commit(home)
        }
        Order::Forget => phases.forget(home),
        Order::Abort => Vec::new(),
    }
}

/// Writes the commit to disk.
fn record_commit(home: &Home, phases: &mut dyn Phases) -> HomeEvent {
    let (node, refilling) = (phases.target_name(home), phases.is_incomplete());
    let move_state = phases.move_state();
    let Err(error) = home.job.record(move_state.epoch, node, refilling) else { return HomeEvent::Recorded };
    let path = home.job.args.record.display();
    move_state.explain(MoveError::Failed(format!("the commit cannot be written to {path}: {error}")));
    HomeEvent::RecordFailed
}
