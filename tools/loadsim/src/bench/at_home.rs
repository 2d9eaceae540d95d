//! Measures whether the balancer slows jobs down that need their home.
//!
//! Four loops that are not the cluster's keep a home with two CPUs busy, and the other nodes are idle, which is reason
//! enough to leave. Each trace has jobs of one kind, and runs twice: as the policy decides, and with all jobs at home.
//! The measure is a job's time ÷ its time at home.

use super::{name, on_all_cpus};
use crate::cluster::Hardware;
use crate::engine::run;
use crate::scenario::{Outcome, Scenario};
use crate::stats::mean;
use crate::trace::Job;
use clap::ValueEnum;
use loadsched::Settings;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

/// Round trip between the nodes, µs. Away from home, a small write was measured to take 300 to 450.
const RTT_US: u32 = 300;

/// A kind of job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum Kind {
    /// Jobs that look at many small files: `cp -a`, `tar`, `find`, `grep -r`.
    FileWalkers,
    /// Jobs that start one short program after the other.
    Scripts,
    /// Jobs that write small records all the time.
    SmallWriters,
    /// Compilers, several at a time: they read a few hundred files, and then compute for some seconds.
    Builds,
    /// Jobs whose calls cannot be seen while they are at home.
    UnseenCalls,
    /// Jobs that compute for minutes, and start a program now and then.
    SeldomPrograms,
    /// Jobs that compute, and should leave.
    Computing,
}

impl Kind {
    fn jobs(self, dice: &mut StdRng) -> Vec<Job> {
        let secs = |dice: &mut StdRng, least: f64, most: f64| (dice.random_range(least..=most) * 1e3) as u64;
        let mem_bytes = dice.random_range(4_u64..=64) << 20;
        let plain = Job { mem_bytes, ..Job::default() };
        let calls = |dice: &mut StdRng, least: f64, most: f64| {
            least * (most / least).powf(dice.random_range(0.0..=1.0))
        };
        match self {
            Kind::FileWalkers => {
                let home_calls_per_sec = calls(dice, 20e3, 300e3);
                vec![Job { cpu_ms: secs(dice, 2.0, 30.0), home_calls_per_sec, ..plain }]
            }
            Kind::Scripts => {
                let starts_every_ms = calls(dice, 5.0, 500.0) as u64;
                vec![Job { cpu_ms: secs(dice, 5.0, 60.0), starts_every_ms, ..plain }]
            }
            Kind::SmallWriters => {
                let home_calls_per_sec = calls(dice, 1e3, 50e3);
                vec![Job { cpu_ms: secs(dice, 5.0, 60.0), home_calls_per_sec, ..plain }]
            }
            Kind::Builds => {
                let one = |dice: &mut StdRng, index: u64| Job {
                    at_ms: index * 700,
                    cpu_ms: secs(dice, 0.3, 5.0),
                    home_calls_per_sec: calls(dice, 200.0, 5e3),
                    mem_bytes: dice.random_range(30_u64..=300) << 20,
                    ..Job::default()
                };
                (0..40).map(|index| one(dice, index)).collect()
            }
            Kind::UnseenCalls => {
                let home_calls_per_sec = calls(dice, 5e3, 50e3);
                vec![Job { cpu_ms: secs(dice, 30.0, 90.0), home_calls_per_sec, calls_seen: 0.0, ..plain }]
            }
            Kind::SeldomPrograms => {
                let starts_every_ms = secs(dice, 20.0, 90.0);
                vec![Job { cpu_ms: secs(dice, 60.0, 300.0), starts_every_ms, ..plain }]
            }
            Kind::Computing => vec![Job { cpu_ms: secs(dice, 10.0, 120.0), ..plain }],
        }
    }
}

/// The result for one kind of job.
#[derive(Debug, Clone, Serialize)]
pub struct Score {
    /// Name of the kind of job.
    pub kind: String,
    /// Mean of a job's time ÷ its time at home.
    pub time_ratio_mean: f64,
    /// The worst ratio of all jobs.
    pub time_ratio_worst: f64,
    /// Moves per job.
    pub moves_per_job: f64,
    /// Number of times that a job had to come home to start a program, on average.
    pub retreats_per_job: f64,
}

/// The jobs of a trace, the outcome as the policy decides, and the outcome with all jobs at home.
pub fn both(kind: Kind, seed: u64, settings: &Settings) -> (Vec<Job>, Outcome, Outcome) {
    let mut dice = StdRng::seed_from_u64(seed.wrapping_mul(31).wrapping_add(kind as u64));
    let hardware = Hardware { rtt_us: RTT_US, ..Hardware::alike(3, 2.0) };

    let mut jobs = kind.jobs(&mut dice);
    jobs.extend(vec![Job::foreign_loop(); 4]);

    let stay = Settings { min_age_ms: u64::MAX, ..settings.clone() };
    let outcome = |settings: &Settings| {
        run(Scenario { placed: false, ..Scenario::generated(&hardware, &jobs, settings, seed) })
    };
    let (moving, at_home) = (outcome(settings), outcome(&stay));
    (jobs, moving, at_home)
}

/// Runs `traces` traces of each kind.
pub fn at_home(traces: usize, first_seed: u64, settings: &Settings) -> Vec<Score> {
    let score = |kind: Kind| {
        let results: Vec<(Vec<f64>, f64, f64)> = on_all_cpus(traces, |index| {
            let (jobs, moving, at_home) = both(kind, first_seed + index as u64, settings);
            let ours = jobs.iter().enumerate().filter(|(_, job)| !job.foreign).map(|(index, _)| index);
            let ratios: Vec<f64> = ours.map(|index| moving.took_ms[index] / at_home.took_ms[index]).collect();
            let each = 1.0 / ratios.len() as f64;
            (ratios, moving.moves as f64 * each, moving.retreats as f64 * each)
        });
        let ratios = || results.iter().flat_map(|result| result.0.iter().copied());
        Score {
            kind: name(kind),
            time_ratio_mean: mean(ratios()),
            time_ratio_worst: ratios().fold(0.0, f64::max),
            moves_per_job: mean(results.iter().map(|result| result.1)),
            retreats_per_job: mean(results.iter().map(|result| result.2)),
        }
    };
    Kind::value_variants().iter().copied().map(score).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_ends_later_than_at_home_by_more_than_a_tenth() {
        for score in at_home(5, 4711, &Settings::default()) {
            // One of many short jobs may end in the middle of its move, which was then paid for nothing.
            let most = if score.kind == name(Kind::Builds) { 1.2 } else { 1.1 };
            assert!(score.time_ratio_worst < most, "{score:?}");
            assert!(score.kind != name(Kind::Computing) || score.time_ratio_mean < 0.6, "{score:?}");
        }
    }
}
