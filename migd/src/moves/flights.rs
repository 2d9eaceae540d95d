//! The migrations under way, and those that have ended.

use super::history::History;
use super::homes::HomeShepherd;
use api::{ApiError, MigrationInfo};
use std::collections::{BTreeMap, btree_map};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use wire::control::{HomeOrder, MoveFigures};

/// Tells the outcome of an attempt to the task that waits for it.
type Tell = oneshot::Sender<Result<MoveFigures, ApiError>>;

/// A migration under way.
#[derive(Debug)]
pub struct Flight {
    info: MigrationInfo,
    started: Instant,
    is_dry_run: bool,
    /// The shepherd that was told to carry out the migration.
    shepherd: Option<HomeShepherd>,
    outcome: Option<Tell>,
    is_taken_up: bool,
    has_arrived: bool,
    is_called_off: bool,
    is_restless: bool,
}

impl Flight {
    pub fn info(&self) -> &MigrationInfo {
        &self.info
    }

    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// The migration's entry in lists, with its time so far.
    pub fn report(&self) -> MigrationInfo {
        MigrationInfo { total_ms: self.elapsed().as_secs_f64() * 1000.0, ..self.info.clone() }
    }

    /// Whether the migration is only tried: nothing will be committed.
    pub fn is_dry_run(&self) -> bool {
        self.is_dry_run
    }

    /// Whether the shepherd has begun with the present attempt.
    pub fn is_taken_up(&self) -> bool {
        self.is_taken_up
    }

    /// Whether the process runs at its target, while a part of its memory is still on its way.
    pub fn has_arrived(&self) -> bool {
        self.has_arrived
    }

    /// Whether an attempt has failed as the processes changed just before the freeze.
    pub fn is_restless(&self) -> bool {
        self.is_restless
    }

    /// Gives the order for an attempt to a shepherd. `false`: it does not take it.
    pub fn hand_over(&mut self, shepherd: Option<HomeShepherd>, order: HomeOrder, tell: Tell) -> bool {
        (self.shepherd, self.outcome) = (shepherd, Some(tell));
        // If the move was called off meanwhile, the shepherd has to know that when it looks at the order.
        let hears = |shepherd: &HomeShepherd| {
            !self.is_called_off || shepherd.order(HomeOrder::Cancel { id: self.info.id })
        };
        self.shepherd.as_ref().is_some_and(|shepherd| hears(shepherd) && shepherd.order(order))
    }

    pub fn progressed(&mut self, phase: String, bytes: u64, wire_bytes: u64) {
        self.is_taken_up = true;
        (self.info.phase, self.info.bytes, self.info.wire_bytes) = (phase, bytes, wire_bytes);
    }

    pub fn arrived(&mut self) {
        (self.has_arrived, self.info.phase) = (true, "post-copy".into());
    }

    pub fn succeeded(&mut self, pids: Vec<i32>, figures: MoveFigures) {
        self.info.pids = pids;
        self.tell(Ok(figures));
    }

    pub fn failed(&mut self, error: ApiError, is_restless: bool) {
        self.is_restless |= is_restless;
        self.tell(Err(error));
    }

    fn tell(&mut self, outcome: Result<MoveFigures, ApiError>) {
        if let Some(tell) = self.outcome.take() {
            let _ = tell.send(outcome);
        }
    }

    /// Makes ready for another attempt. Returns whether the shepherd had begun with the last one.
    pub fn end_attempt(&mut self) -> bool {
        std::mem::take(&mut self.is_taken_up)
    }
}

/// The migrations of this home.
#[derive(Debug)]
pub struct Moves {
    flights: BTreeMap<u64, Flight>,
    last_id: u64,
    history: History,
}

impl Moves {
    pub fn new(state_dir: &Path) -> Moves {
        let history = History::load(state_dir);
        Moves { flights: BTreeMap::new(), last_id: history.last_id(), history }
    }

    pub fn get(&self, id: u64) -> Option<&Flight> {
        self.flights.get(&id)
    }

    pub fn under_way(&self) -> btree_map::Values<'_, u64, Flight> {
        self.flights.values()
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    /// A number for a move, a checkpoint or a fault.
    pub fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Calls off a move that nobody wants any more. If it is not committed, the process runs on where it is.
    pub fn call_off(&mut self, id: u64) {
        let Some(flight) = self.flights.get_mut(&id) else { return };
        flight.is_called_off = true;
        flight.shepherd.as_ref().map(|shepherd| shepherd.order(HomeOrder::Cancel { id }));
    }

    pub fn add_to_history(&mut self, migration: MigrationInfo) {
        self.history.add(migration);
    }

    /// The migration `id` of the subtree of `root`. The number alone may be from an earlier life of the daemon.
    pub(super) fn flight(&mut self, id: u64, root: i32) -> Option<&mut Flight> {
        self.flights.get_mut(&id).filter(|flight| flight.info.pid == root)
    }

    /// Returns the number of the new migration.
    pub(super) fn begin(&mut self, info: MigrationInfo, is_dry_run: bool) -> u64 {
        let id = self.new_id();
        let flight = Flight {
            info: MigrationInfo { id, ..info },
            started: Instant::now(),
            is_dry_run,
            shepherd: None,
            outcome: None,
            is_taken_up: false,
            has_arrived: false,
            is_called_off: false,
            is_restless: false,
        };
        self.flights.insert(id, flight);
        id
    }

    pub(super) fn end(&mut self, id: u64) -> Option<Flight> {
        self.flights.remove(&id)
    }

    /// Tells the tasks that wait for moves of this shepherd that no outcome will come.
    pub(super) fn shepherd_ended(&mut self, shepherd: &HomeShepherd) {
        let is_its = |flight: &&mut Flight| flight.shepherd.as_ref().is_some_and(|own| own.is(shepherd));
        self.flights.values_mut().filter(is_its).for_each(|flight| flight.outcome = None);
    }
}
