//! Generates traces that resemble those of users, each from a seed.

use crate::cluster::{Hardware, Machine};
use crate::trace::Job;
use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// A kind of trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum Family {
    /// A batch of jobs of the same length: frames to render, files to compress.
    Equal,
    /// A batch of which most jobs are short and a few take most of the time, as processes do in general.
    HeavyTailed,
    /// A few simulations, started together with many small jobs.
    FewLong,
    /// Jobs of 1 to 10 minutes on nodes of unequal speed.
    UnequalNodes,
    /// Jobs that need a good part of a node's memory.
    MemoryHeavy,
    /// Jobs of which some read and write files at home all the time.
    FilesAtHome,
    /// Jobs come all the time, from all nodes.
    OverTime,
}

impl Family {
    /// Whether the optimum is exact, and not only a lower bound.
    pub fn exact(self) -> bool {
        matches!(self, Family::Equal | Family::HeavyTailed | Family::FewLong | Family::UnequalNodes)
    }

    /// CPU time that a job of this trace is expected to need still after it has had `had_ms`, ms. This holds for the
    /// families whose optimum is exact.
    pub(crate) fn expected_left_ms(self, seed: u64, had_ms: f64) -> f64 {
        let minutes = |least: f64, most: f64| uniform_left_ms(least * 60e3, most * 60e3, had_ms);
        match self {
            Family::Equal => {
                let all = 1.0 + (seed % 10) as f64;
                minutes(all * 0.97, all * 1.03)
            }
            Family::FewLong => {
                // The longer a job runs, the more likely it is one of the long ones.
                let short = ((60e3 - had_ms) / 54e3).clamp(0.0, 1.0);
                let long = 1.0 / (1.0 + 7.0 * short);
                long * minutes(10.0, 30.0) + (1.0 - long) * minutes(0.1, 1.0)
            }
            Family::HeavyTailed | Family::OverTime => {
                // The integral of the probability that a job gets from here to there.
                let had = had_ms.clamp(LEAST_MS, MOST_MS * 0.999);
                let left = ((MOST_MS / had).ln() - 1.0 + had / MOST_MS) / (1.0 / had - 1.0 / MOST_MS);
                left + (LEAST_MS - had_ms).max(0.0)
            }
            Family::UnequalNodes | Family::MemoryHeavy | Family::FilesAtHome => minutes(1.0, 10.0),
        }
    }

    /// The cluster and the jobs that belong to a seed.
    pub fn make(self, seed: u64) -> (Hardware, Vec<Job>) {
        let mut dice = StdRng::seed_from_u64(seed.wrapping_mul(31).wrapping_add(self as u64));
        let nodes = dice.random_range(3..=8);
        let mut hardware = Hardware::alike(nodes, f64::from(1 << dice.random_range(0..=2)));
        if self == Family::UnequalNodes {
            for node in &mut hardware.nodes {
                let (cpus, speed) = (dice.random_range(1..=4), dice.random_range(5..=20));
                *node = Machine { cpus: f64::from(cpus), speed: f64::from(speed) / 10.0, ..node.clone() };
            }
        }
        let cpus = hardware.nodes.iter().map(|node| node.cpus).sum::<f64>();
        let jobs = (cpus * dice.random_range(1.0..=4.0)).round() as usize;
        let mut jobs: Vec<Job> = match self {
            Family::OverTime => over_time(&mut dice, &hardware),
            _ => (0..jobs).map(|index| self.job(&mut dice, index, seed)).collect(),
        };
        fit(&mut jobs, &hardware);
        (hardware, jobs)
    }

    fn job(self, dice: &mut StdRng, index: usize, seed: u64) -> Job {
        let minutes =
            |dice: &mut StdRng, least: f64, most: f64| (dice.random_range(least..=most) * 60e3) as u64;
        let mem_bytes = dice.random_range(16_u64..=512) << 20;
        let plain =
            Job { mem_bytes, dirty_bytes_per_sec: dice.random_range(0..=10_000_000), ..Job::default() };
        match self {
            Family::Equal => {
                let all = 1.0 + (seed % 10) as f64;
                Job { cpu_ms: minutes(dice, all * 0.97, all * 1.03), ..plain }
            }
            Family::FewLong if index.is_multiple_of(8) => Job { cpu_ms: minutes(dice, 10.0, 30.0), ..plain },
            Family::FewLong => Job { cpu_ms: minutes(dice, 0.1, 1.0), ..plain },
            Family::HeavyTailed | Family::OverTime => Job { cpu_ms: heavy_tailed(dice), ..plain },
            Family::UnequalNodes => Job { cpu_ms: minutes(dice, 1.0, 10.0), ..plain },
            Family::MemoryHeavy => Job {
                cpu_ms: minutes(dice, 1.0, 10.0),
                mem_bytes: dice.random_range(512_u64..=6144) << 20,
                ..plain
            },
            Family::FilesAtHome => {
                let cpu_ms = minutes(dice, 1.0, 10.0);
                match dice.random_range(0..3) {
                    0 => {
                        Job { cpu_ms, home_calls_per_sec: 2000.0, home_io_bytes_per_sec: 50_000_000, ..plain }
                    }
                    _ => Job { cpu_ms, ..plain },
                }
            }
        }
    }
}

/// Shrinks the jobs until those that start at once fit into the cluster's memory.
fn fit(jobs: &mut [Job], hardware: &Hardware) {
    let there = hardware.nodes.iter().map(|node| node.mem_bytes).sum::<u64>() as f64 * 0.7;
    let needed = jobs.iter().filter(|job| job.at_ms == 0).map(|job| job.mem_bytes).sum::<u64>() as f64;
    if needed > there {
        jobs.iter_mut().for_each(|job| job.mem_bytes = (job.mem_bytes as f64 * there / needed) as u64);
    }
}

/// CPU time left of a job whose length is uniformly distributed between these limits, on average, ms.
fn uniform_left_ms(least_ms: f64, most_ms: f64, had_ms: f64) -> f64 {
    if had_ms < least_ms { (least_ms + most_ms) / 2.0 - had_ms } else { (most_ms - had_ms).max(0.0) / 2.0 }
}

/// Limits of the lengths that [`heavy_tailed`] gives, ms.
const LEAST_MS: f64 = 10e3;
const MOST_MS: f64 = 3600e3;

/// A random length. The probability to last twice as long is one half, from 10 s to an hour (Harchol-Balter, Downey,
/// ACM TOCS 1997).
fn heavy_tailed(dice: &mut StdRng) -> u64 {
    (LEAST_MS / (1.0 - dice.random_range(0.0..1.0) * (1.0 - LEAST_MS / MOST_MS))) as u64
}

/// The jobs of an hour, which need three quarters of the CPU time.
fn over_time(dice: &mut StdRng, hardware: &Hardware) -> Vec<Job> {
    let cpus = hardware.nodes.iter().map(|node| node.cpus).sum::<f64>();
    let (mut jobs, mut at_ms) = (Vec::new(), 0.0_f64);
    let mean_ms = 10e3 * (360.0_f64).ln() * 360.0 / 359.0;
    loop {
        at_ms += -(1.0 - dice.random_range(0.0..1.0_f64)).ln() * mean_ms / (0.75 * cpus);
        if at_ms > 3600e3 {
            return jobs;
        }
        let home = hardware.nodes[dice.random_range(0..hardware.nodes.len())].name.clone();
        jobs.push(Job { at_ms: at_ms as u64, home, ..Family::OverTime.job(dice, 0, 0) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_is_as_expected() {
        let mut dice = StdRng::seed_from_u64(1);
        for family in Family::value_variants().iter().filter(|family| family.exact()) {
            let lengths: Vec<f64> =
                (0..100_000).map(|index| family.job(&mut dice, index, 4).cpu_ms as f64).collect();
            for had_ms in [0.0, 20e3, 45e3, 150e3, 400e3, 1000e3] {
                let left: Vec<f64> =
                    lengths.iter().filter(|ms| **ms > had_ms).map(|ms| ms - had_ms).collect();
                let (mean, told) =
                    (left.iter().sum::<f64>() / left.len() as f64, family.expected_left_ms(4, had_ms));
                let close = (mean / told - 1.0).abs() < 0.1;
                assert!(left.len() < 500 || close, "{family:?} after {had_ms}: {mean}, not {told}");
            }
        }
    }
}
