//! Counts jobs that are placed one soon after the other, as by `parallel mosrun -b`. The next job starts when one has ended, which
//! the nodes' averages show only seconds later.

use super::UNMEASURED;
use super::census::{Census, Counts};
use crate::State;
use checkpoint::inspect::tree;
use loadsched::Cluster;
use std::time::{Duration, Instant};

/// The time without a new job after which a series is over.
const PATIENCE: Duration = Duration::from_secs(30);

/// The jobs that were placed of late.
#[derive(Debug)]
pub struct Series {
    /// The first processes of those that run, each with the time at which it was placed.
    jobs: Vec<(i32, Instant)>,
    last: Instant,
    census: Census,
}

impl Series {
    /// Puts the jobs into the policy's input.
    pub fn correct(&self, cluster: &mut Cluster) {
        self.census.correct(cluster, Instant::now());
    }
}

/// Counts a job that has got its node.
pub fn add(state: &mut State, pid: i32) {
    let last = Instant::now();
    let series = state.policy.series.get_or_insert_with(|| Series {
        jobs: Vec::new(),
        last,
        census: Census::default(),
    });
    series.jobs.push((pid, last));
    series.last = last;
    count(state);
}

/// Counts the jobs anew, each where it is or where it goes.
pub fn count(state: &mut State) {
    let Some(mut series) = state.policy.series.take().filter(|series| series.last.elapsed() < PATIENCE)
    else {
        return;
    };
    let mut counts = Counts::new();
    series.jobs.retain(|&(pid, placed)| {
        let Some(process) = state.jobs.get(pid).filter(|_| tree::lives(pid)) else { return false };
        let bound = state.jobs.job(process.kept.job).and_then(|job| job.bound_for.as_deref());
        *counts.entry(bound.unwrap_or(state.node_of(process)).into()).or_default() +=
            match placed.elapsed() < UNMEASURED {
                true => 1.0,
                false => process.demand.whole().max(process.effort.demand()),
            };
        true
    });
    series.census.see(&counts, &Counts::new(), Instant::now());
    state.policy.series = Some(series);
}
