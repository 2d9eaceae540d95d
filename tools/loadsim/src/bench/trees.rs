//! Measures how the balancer serves jobs of several processes: builds, scripts, pipelines and pools.
//!
//! Each trace runs in two situations. In the first, one job starts on a busy home with idle nodes beside it: its CPU time
//! should be used away from home. In the second, several such jobs start at once on one node of an idle cluster, and the
//! makespan is compared with a bound.

use super::{name, on_all_cpus};
use crate::cluster::Hardware;
use crate::engine::run;
use crate::optimum;
use crate::scenario::{Outcome, Scenario};
use crate::stats::{mean, p99};
use crate::trace::Job;
use clap::ValueEnum;
use command_line::output::aligned;
use loadsched::Settings;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

/// A kind of job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum Kind {
    /// A build: several short programs of any length at a time.
    Make,
    /// Many short programs of the same length, several at a time, which therefore begin and end together.
    Xargs,
    /// One program after the other.
    Script,
    /// Programs that read from each other.
    Pipeline,
    /// Workers that share memory.
    Pool,
    /// A few programs that run for long beside each other.
    Long,
    /// A build with some programs that run for long.
    Mixed,
}

impl Kind {
    /// The processes of a job. `number` is that of the first one in the trace.
    pub fn job(self, dice: &mut StdRng, number: usize) -> Vec<Job> {
        let between = |dice: &mut StdRng, least: f64, most: f64| -> u64 {
            (least * (most / least).powf(dice.random_range(0.0..=1.0))) as u64
        };
        let some = |dice: &mut StdRng, least: usize, most: usize| dice.random_range(least..=most);
        let mem_bytes = |dice: &mut StdRng| dice.random_range(2_u64..=40) << 20;
        let first = Job { cpu_ms: 5, mem_bytes: 2 << 20, ..Job::default() };
        let child = Job { parent: Some(number), mem_bytes: mem_bytes(dice), ..Job::default() };
        let (first, lengths): (Job, Vec<u64>) = match self {
            Kind::Make => {
                let lengths = (0..some(dice, 60, 300)).map(|_| between(dice, 40.0, 1200.0)).collect();
                (Job { at_once: some(dice, 2, 8), ..first }, lengths)
            }
            Kind::Xargs => {
                let (each, count) = (between(dice, 60.0, 900.0), some(dice, 60, 200));
                (Job { at_once: some(dice, 2, 6), ..first }, vec![each; count])
            }
            Kind::Script => {
                let lengths = (0..some(dice, 20, 150)).map(|_| between(dice, 30.0, 2000.0)).collect();
                (Job { at_once: 1, ..first }, lengths)
            }
            Kind::Pipeline => {
                let slowest = between(dice, 10e3, 60e3);
                let parts =
                    (0..some(dice, 2, 5)).map(|_| between(dice, slowest as f64 * 0.05, slowest as f64));
                (first, std::iter::once(slowest).chain(parts).collect())
            }
            Kind::Pool => {
                let each = between(dice, 8e3, 60e3);
                (Job { joined: true, ..first }, vec![each; some(dice, 2, 6)])
            }
            Kind::Long => (first, (0..some(dice, 2, 6)).map(|_| between(dice, 15e3, 90e3)).collect()),
            Kind::Mixed => {
                let one = |dice: &mut StdRng| match dice.random_range(0..25) {
                    0 => between(dice, 8e3, 25e3),
                    _ => between(dice, 40.0, 1200.0),
                };
                (
                    Job { at_once: some(dice, 2, 6), ..first },
                    (0..some(dice, 60, 150)).map(|_| one(dice)).collect(),
                )
            }
        };
        let slowest = lengths.iter().copied().max().unwrap_or(1) as f64;
        let wants = |cpu_ms: u64| if self == Kind::Pipeline { cpu_ms as f64 / slowest } else { 1.0 };
        let children =
            lengths.iter().map(|cpu_ms| Job { cpu_ms: *cpu_ms, wants: wants(*cpu_ms), ..child.clone() });
        std::iter::once(first).chain(children).collect()
    }
}

/// The result for one kind of job.
#[derive(Debug, Clone, Serialize)]
pub struct Score {
    /// Name of the kind of job.
    pub kind: String,
    /// Part of the job's CPU time that was used away from a busy home: the mean.
    pub away_mean: f64,
    /// The least such part.
    pub away_worst: f64,
    /// Time of the job ÷ its time alone on one idle node.
    pub time_ratio_mean: f64,
    /// The greatest such ratio.
    pub time_ratio_worst: f64,
    /// Moves per job.
    pub moves_per_job: f64,
}

/// The result for several jobs of all kinds that start at once on one node.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Crowd {
    /// Makespan ÷ the greatest lower bound that is known: the mean.
    pub makespan_ratio_mean: f64,
    /// 99th percentile of the same ratio.
    pub makespan_ratio_p99: f64,
    /// Moves per job.
    pub moves_per_job: f64,
}

fn outcome(hardware: &Hardware, jobs: &[Job], seed: u64, settings: &Settings) -> Outcome {
    run(Scenario { placed: false, ..Scenario::generated(hardware, jobs, settings, seed) })
}

/// Runs `traces` jobs of each kind on a busy home.
pub fn trees(traces: usize, first_seed: u64, settings: &Settings) -> Vec<Score> {
    let score = |kind: Kind| {
        let results: Vec<(f64, f64, f64)> = on_all_cpus(traces, |index| {
            let seed = first_seed + index as u64;
            let mut jobs =
                kind.job(&mut StdRng::seed_from_u64(seed.wrapping_mul(31).wrapping_add(kind as u64)), 1);
            let alone_ms = outcome(&Hardware::alike(1, 1.0), &jobs, seed, settings).took_ms[0];
            jobs.extend(vec![Job::foreign_loop(); 2]);
            let found = outcome(&Hardware::alike(3, 1.0), &jobs, seed, settings);
            (found.cpu_ms.1 / found.cpu_ms.0, found.took_ms[0] / alone_ms, found.moves as f64)
        });
        let all = |value: fn(&(f64, f64, f64)) -> f64| results.iter().map(value);
        Score {
            kind: name(kind),
            away_mean: mean(all(|one| one.0)),
            away_worst: all(|one| one.0).fold(1.0, f64::min),
            time_ratio_mean: mean(all(|one| one.1)),
            time_ratio_worst: all(|one| one.1).fold(0.0, f64::max),
            moves_per_job: mean(all(|one| one.2)),
        }
    };
    Kind::value_variants().iter().copied().map(score).collect()
}

/// The nodes and the jobs of a crowd.
pub fn crowd_of(seed: u64) -> (Hardware, Vec<Job>, usize) {
    let mut dice = StdRng::seed_from_u64(seed.wrapping_mul(37));
    let nodes = dice.random_range(3..=6);
    let count = nodes * dice.random_range(2..=4);
    let mut jobs: Vec<Job> = Vec::new();
    for _ in 0..count {
        let kind = Kind::value_variants()[dice.random_range(0..Kind::value_variants().len())];
        let more = kind.job(&mut dice, jobs.len() + 1);
        jobs.extend(more);
    }
    (Hardware::alike(nodes, 1.0), jobs, count)
}

/// Runs `traces` crowds.
pub fn crowds(traces: usize, first_seed: u64, settings: &Settings) -> Crowd {
    let results: Vec<(f64, f64)> = on_all_cpus(traces, |index| {
        let seed = first_seed + index as u64;
        let (hardware, jobs, count) = crowd_of(seed);
        let found = outcome(&hardware, &jobs, seed, settings);
        (found.makespan_ms / optimum::makespan_ms(&jobs, &hardware), found.moves as f64 / count as f64)
    });
    Crowd {
        makespan_ratio_mean: mean(results.iter().map(|one| one.0)),
        makespan_ratio_p99: p99(results.iter().map(|one| one.0)),
        moves_per_job: mean(results.iter().map(|one| one.1)),
    }
}

/// The results as text.
pub fn table(trees: &[Score], crowd: &Crowd) -> String {
    let head = ["job", "CPU time away", "least", "time ÷ time alone", "worst", "moves a job"];
    let rows = Vec::from_iter(trees.iter().map(|score| {
        vec![
            score.kind.clone(),
            format!("{:.2}", score.away_mean),
            format!("{:.2}", score.away_worst),
            format!("{:.2}", score.time_ratio_mean),
            format!("{:.2}", score.time_ratio_worst),
            format!("{:.1}", score.moves_per_job),
        ]
    }));
    format!(
        "jobs of several processes on a busy home beside idle nodes; time alone: on one idle node\n{}\
         several of them at once on one of 3 to 6 idle nodes: makespan ÷ bound {:.3}, p99 {:.3}, {:.1} moves a job\n",
        aligned(&head, &rows),
        crowd.makespan_ratio_mean,
        crowd.makespan_ratio_p99,
        crowd.moves_per_job
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_leave_a_busy_home() {
        for score in trees(12, 4711, &Settings::default()) {
            // A job of a few seconds is half through when it leaves.
            assert!(score.away_mean > 0.8, "{score:?}");
            assert!(score.time_ratio_mean < 1.15, "{score:?}");
            let is_long = score.kind == name(Kind::Long);
            assert!(
                !is_long || score.time_ratio_mean < 0.75,
                "who runs for long uses several nodes: {score:?}"
            );
        }
    }

    #[test]
    fn several_families_at_once_use_all_nodes() {
        let crowd = crowds(12, 4711, &Settings::default());
        assert!((1.0..1.2).contains(&crowd.makespan_ratio_mean), "{crowd:?}");
    }
}
