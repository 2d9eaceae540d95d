//! Measures how much the policy gains by knowing earlier runs of a command.
//!
//! Each job is a run of one of a few commands. Some commands always need the same time, some nearly the same, some any.
//! Each has run a few times before.

use super::{name, on_all_cpus};
use crate::cluster::Hardware;
use crate::engine::run;
use crate::optimum;
use crate::scenario::Scenario;
use crate::stats::{mean, p99};
use crate::trace::Job;
use clap::ValueEnum;
use loadsched::{Habits, Settings};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

/// The shortest and the longest typical run, ms.
const TYPICAL_MS: (f64, f64) = (20e3, 1200e3);
/// A run takes up to so many times the typical time of its command, or as little as that part of it.
const SPREADS: [f64; 3] = [1.05, 1.3, 4.0];
/// Limit of earlier runs of a command.
const BEFORE: usize = 8;

/// The policy's knowledge of a job's length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Told {
    /// The policy knows nothing.
    Nothing,
    /// The policy knows the estimate of [`Habits`].
    Habits,
    /// The policy knows the mean of the earlier runs, whether they agree or not.
    Mean,
    /// The policy knows the true length.
    Truth,
}

/// Results for one kind of knowledge.
#[derive(Debug, Clone, Serialize)]
pub struct Score {
    /// The kind of knowledge.
    pub told: String,
    /// Mean of makespan ÷ optimum.
    pub makespan_ratio_mean: f64,
    /// 99th percentile of makespan ÷ optimum.
    pub makespan_ratio_p99: f64,
    /// Moves per job.
    pub moves_per_job: f64,
}

/// The cluster and the jobs that belong to a seed. All jobs are there at the start.
pub fn make(seed: u64, told: Told) -> (Hardware, Vec<Job>) {
    let mut dice = StdRng::seed_from_u64(seed);
    let (nodes, cpus) = (dice.random_range(3..=8), f64::from(1 << dice.random_range(0..=2)));
    let hardware = Hardware::alike(nodes, cpus);
    let length_ms = |dice: &mut StdRng, (typical_ms, spread): (f64, f64)| {
        (typical_ms * spread.powf(dice.random_range(-1.0..=1.0))) as u64
    };
    let (mut habits, mut commands) = (Habits::default(), Vec::new());
    for name in 0..dice.random_range(2..=8) {
        let typical_ms = TYPICAL_MS.0 * (TYPICAL_MS.1 / TYPICAL_MS.0).powf(dice.random_range(0.0..=1.0));
        let command = (typical_ms, SPREADS[dice.random_range(0..SPREADS.len())]);
        let before: Vec<u64> =
            (0..dice.random_range(0..=BEFORE)).map(|_| length_ms(&mut dice, command)).collect();
        before.iter().for_each(|cpu_ms| habits.remember(&format!("{name}"), *cpu_ms));
        commands.push((command, before));
    }
    let jobs = (nodes as f64 * cpus * dice.random_range(1.0..=4.0)).round() as usize;
    let job = |_| {
        let name = dice.random_range(0..commands.len());
        let (command, before) = &commands[name];
        let cpu_ms = length_ms(&mut dice, *command);
        let expected_cpu_ms = match told {
            Told::Nothing => None,
            Told::Habits => habits.expect(&format!("{name}")),
            Told::Mean => before.iter().sum::<u64>().checked_div(before.len() as u64),
            Told::Truth => Some(cpu_ms),
        };
        Job { cpu_ms, expected_cpu_ms, mem_bytes: dice.random_range(16_u64..=512) << 20, ..Job::default() }
    };
    let jobs = (0..jobs).map(job).collect();
    (hardware, jobs)
}

/// Runs `traces` traces with each kind of knowledge.
pub fn returning(traces: usize, first_seed: u64, settings: &Settings) -> Vec<Score> {
    let score = |told: Told| {
        let results: Vec<(f64, f64)> = on_all_cpus(traces, |index| {
            let seed = first_seed + index as u64;
            let (hardware, jobs) = make(seed, told);
            let outcome = run(Scenario::generated(&hardware, &jobs, settings, seed));
            (
                outcome.makespan_ms / optimum::makespan_ms(&jobs, &hardware),
                outcome.moves as f64 / jobs.len() as f64,
            )
        });
        Score {
            told: name(told),
            makespan_ratio_mean: mean(results.iter().map(|one| one.0)),
            makespan_ratio_p99: p99(results.iter().map(|one| one.0)),
            moves_per_job: mean(results.iter().map(|result| result.1)),
        }
    };
    Told::value_variants().iter().copied().map(score).collect()
}
