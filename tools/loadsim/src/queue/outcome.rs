//! The figures of one replay.

use super::Job;
use crate::stats::mean;
use serde::Serialize;

/// For the bounded slowdown, a job is at least so long, ms.
const SHORTEST_MS: u64 = 10_000;

/// A job's wait is all the time from its submission to its end in which it makes no progress.
#[derive(Debug, Serialize)]
pub struct Outcome {
    pub mean_wait_secs: f64,
    /// Of the jobs that are more than half as wide as the widest.
    pub wide_mean_wait_secs: f64,
    /// Of a hundred jobs, one waits longer.
    pub p99_wait_secs: f64,
    pub longest_wait_secs: f64,
    /// The mean time from submission to end, in lengths of the job.
    pub bounded_slowdown: f64,
    /// The part of the CPUs that jobs used, from the first submission to the last end.
    pub utilisation: f64,
    pub moves: usize,
}

impl Outcome {
    /// Sums up jobs, each with the time of its end, on a cluster of so many CPUs. There is at least one.
    pub fn new(ends: &[(&Job, u64)], cpus: f64, moves: usize) -> Outcome {
        let wait = |&(job, end_ms): &(&Job, u64)| (end_ms - job.at_ms - job.run_ms) as f64 / 1000.0;
        let slowdown = |&(job, end_ms): &(&Job, u64)| {
            ((end_ms - job.at_ms) as f64 / job.run_ms.max(SHORTEST_MS) as f64).max(1.0)
        };
        let mut waits = Vec::from_iter(ends.iter().map(wait));
        waits.sort_by(f64::total_cmp);
        let jobs = || ends.iter().map(|end| end.0);
        let widest = jobs().map(|job| job.cpus).max().unwrap_or(0);
        let work: f64 = jobs().map(|job| job.run_ms as f64 * f64::from(job.cpus)).sum();
        let span_ms =
            ends.iter().map(|end| end.1).max().unwrap_or(0) - jobs().map(|job| job.at_ms).min().unwrap_or(0);
        Outcome {
            mean_wait_secs: mean(waits.iter().copied()),
            wide_mean_wait_secs: mean(ends.iter().filter(|end| end.0.cpus > widest / 2).map(wait)),
            p99_wait_secs: waits[waits.len() - 1 - waits.len() / 100],
            longest_wait_secs: waits[waits.len() - 1],
            bounded_slowdown: mean(ends.iter().map(slowdown)),
            utilisation: work / (span_ms as f64 * cpus),
            moves,
        }
    }
}
