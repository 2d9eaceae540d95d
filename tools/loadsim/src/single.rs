//! Runs one trace on one cluster.

use crate::engine::run;
use crate::optimum;
use crate::scenario::{Outcome, Scenario};
use crate::stats::{mean, p99};
use command_line::output::aligned;
use serde::Serialize;

/// The results of a run.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// Number of jobs.
    pub jobs: usize,
    /// Time from the start of the trace to the end of the last job, s.
    pub makespan_secs: f64,
    /// The least possible makespan, s. If jobs come later, or need files or much memory, it is a lower bound.
    pub optimum_secs: f64,
    /// Makespan ÷ optimum.
    pub makespan_ratio: f64,
    /// Mean slowdown: a job's time ÷ its time alone on the fastest CPU.
    pub slowdown_mean: f64,
    /// 99th percentile of the slowdown.
    pub slowdown_p99: f64,
    /// Number of moves.
    pub moves: u64,
    /// Memory that was moved, bytes.
    pub moved_bytes: u64,
    /// Gossip that all nodes sent, bytes.
    pub gossip_bytes: u64,
}

/// Simulates the trace.
pub fn single(scenario: Scenario<'_>) -> (Report, Outcome) {
    let Scenario { hardware, jobs, .. } = scenario;
    let outcome = run(scenario);
    let optimum_secs = optimum::makespan_ms(jobs, hardware) / 1000.0;
    let report = Report {
        jobs: jobs.len(),
        makespan_secs: outcome.makespan_ms / 1000.0,
        optimum_secs,
        makespan_ratio: outcome.makespan_ms / 1000.0 / optimum_secs,
        slowdown_mean: mean(outcome.slowdowns.iter().copied()),
        slowdown_p99: p99(outcome.slowdowns.iter().copied()),
        moves: outcome.moves,
        moved_bytes: outcome.moved_bytes as u64,
        gossip_bytes: outcome.gossip_bytes,
    };
    (report, outcome)
}

impl Report {
    /// The report as text.
    pub fn table(&self) -> String {
        let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20));
        let rows = [
            ("makespan", format!("{:.1} s", self.makespan_secs)),
            ("÷ optimum", format!("{:.3} (of {:.1} s)", self.makespan_ratio, self.optimum_secs)),
            ("slowdown", format!("{:.2}, p99 {:.2}", self.slowdown_mean, self.slowdown_p99)),
            ("moves", format!("{}, {}", self.moves, mib(self.moved_bytes))),
            ("load news", mib(self.gossip_bytes)),
        ];
        aligned(&["jobs", &self.jobs.to_string()], &rows.map(|(name, value)| vec![name.to_string(), value]))
    }
}
