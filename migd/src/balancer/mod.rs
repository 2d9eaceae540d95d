//! The policy's driver: shows [`loadsched`] the cluster, and carries out its decisions.
//!
//! Each home decides for its own processes, wherever they run. A blocker or a refusal keeps the balancer from the
//! same process for a while, longer each time ([`refusals`]). Each move is judged soon after: a process that has lost
//! by it goes home, and does not leave again for as little.

mod choices;
pub mod clearing;
mod decision_changes;
pub mod driver;
pub mod eviction;
mod experience;
mod failing;
mod families;
mod learning;
mod refusals;
pub mod spreading;
mod under_way;
mod view;

pub use choices::{best, wanted, why};

use self::decision_changes::DecisionChanges;
use self::experience::Experience;
use self::refusals::{Refusals, siblings_of};
use self::spreading::series::Series;
use crate::State;
use crate::jobs::MoveLoad;
use api::decisions::Record;
use api::{ApiError, MigrationInfo};
use loadsched::{MoveOutcomes, Reason, Settings};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long a move counts as load under way: until the averages surely show it.
const REMEMBER: Duration = Duration::from_secs(45);

/// The longest freeze that counts, ms. One move that froze its process for very long must not stop the
/// balancer for good.
const MAX_FREEZE_MS: f64 = 10_000.0;

/// The balancer's memory.
#[derive(Debug, Default)]
pub struct Policy {
    /// The experience of earlier moves with other nodes.
    experience: Experience,
    /// The outcomes of moves: whether they helped the processes.
    outcomes: MoveOutcomes,
    /// The blockers and refusals that stand in the way of moves.
    refusals: Refusals,
    /// The nodes to which moves keep failing.
    failing: failing::Failing,
    /// The time at which the balancer last looked at what the processes get.
    learnt: Option<Instant>,
    /// The last decisions with all that they were based on, and their time.
    last: Option<(Instant, Record)>,
    changes: DecisionChanges,
    /// Needs of families that are away, as measured before they left, by their first process.
    needs: BTreeMap<i32, Needs>,
    /// Processes that the balancer has brought home to part from their family. They may leave again at once.
    parting: BTreeSet<i32>,
    recent: Vec<Recent>,
    /// How long moves freeze their processes at present, ms. On busy nodes it is longer.
    freeze_ms: f64,
    /// The jobs that were placed of late, if there are any.
    series: Option<Series>,
    /// A task places the programs of jobs that are to be spread.
    is_spreading: bool,
}

/// Needs of a family.
#[derive(Debug, Clone, Copy, Default)]
struct Needs {
    /// Calls that its home makes for each second of CPU time, and their bytes.
    calls: f64,
    bytes: u64,
    /// Threads that want to run.
    demand: f64,
    /// Whether it starts programs. What one of its processes gets then says nothing of the others.
    is_family: bool,
}

#[derive(Debug)]
struct Recent {
    from: String,
    to: String,
    demand: f64,
    left_ms: u64,
    mem_bytes: u64,
    at: Instant,
}

impl Policy {
    /// Learns from a move of a process of `home` that has succeeded.
    pub fn move_succeeded(&mut self, info: &MigrationInfo, home: &str) {
        self.freeze_ms += (info.freeze_ms.clamp(0.0, MAX_FREEZE_MS) - self.freeze_ms) * 0.3;
        self.failing.succeeded(&info.to, info.uid);
        self.experience.moved(if info.to == home { &info.from } else { &info.to }, info.bytes, info.total_ms);
    }

    /// Learns from a failed move to a host that the balancer has chosen.
    pub fn move_failed(&mut self, info: &MigrationInfo, error: &ApiError, took: Duration) {
        self.failing.failed(&info.to, info.uid, error, took, Instant::now());
    }

    /// Forgets the failures of all nodes but those that are `up`. The others may come back mended.
    pub fn keep_failures_of(&mut self, up: &BTreeSet<String>) {
        self.failing.keep_nodes(|name| up.contains(name));
    }

    /// Notes that a node can take none of this home's processes.
    pub fn node_is_unfit(&mut self, node: &str, why: &str) {
        self.refusals.node_cannot(node, why);
    }

    /// The least that a move is expected to carry, bytes a second.
    pub fn slowest_rate(&self, settings: &Settings) -> f64 {
        let set = [settings.bytes_per_sec, settings.migration_bandwidth].into_iter();
        let set = set.filter(|rate| *rate > 0).map(|rate| rate as f64);
        set.chain(self.experience.slowest_rate()).fold(f64::MAX, f64::min)
    }

    /// Whether the last decisions have left a process for later, as others were leaving its node.
    fn has_crowd(&self) -> bool {
        let mut decisions = self.last.iter().flat_map(|(_, record)| &record.decisions);
        decisions.any(|decision| matches!(decision.reason, Reason::Crowd(_)))
    }

    /// The settings, with the measured cost of moves.
    fn measured(&self, settings: &Settings) -> Settings {
        let fixed = settings.move_fixed_ms.max(self.freeze_ms as u64);
        Settings { move_fixed_ms: fixed, ..settings.clone() }
    }

    /// The settings for a choice that is made only once. A node must not be passed over because others are on their way to it.
    fn for_placing(&self, settings: &Settings) -> Settings {
        Settings { max_arrivals: u64::MAX, ..self.measured(settings) }
    }

    /// Records that a move was committed.
    pub fn arrived(&mut self, from: &str, to: &str, load: MoveLoad) {
        self.recent.retain(|recent| recent.at.elapsed() < REMEMBER);
        self.recent.push(Recent {
            from: from.into(),
            to: to.into(),
            demand: load.demand,
            left_ms: load.cpu_ms,
            mem_bytes: load.rss_bytes,
            at: Instant::now(),
        });
    }
}

/// The parents at home that the balancer does not try to move for now, because of a blocker.
pub fn refused_parents(state: &State, now: Instant) -> Vec<i32> {
    let parents = state.jobs.all().filter(|one| one.program.was_parent() && one.place.root().is_none());
    parents
        .filter(|one| state.policy.refusals.why(&siblings_of(one), now).is_some())
        .map(|one| one.kept.pid)
        .collect()
}

#[cfg(test)]
mod tests;
