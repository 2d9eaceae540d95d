//! Jobs with the widths and lengths of the model of Lublin and Feitelson, by its parameters for jobs of all types.
//!
//! The model describes a machine of 128 processors, and is scaled here to the widest job. Unlike in the model, arrivals
//! are a Poisson process without a daily cycle. It has no time limits: they are 1 to 5 times the length. Nor has it
//! users: they are drawn apart from the jobs, and the `n`th submits about `1/n` as many as the first.

use super::{BYTES_PER_CPU, Job};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const SERIAL: f64 = 0.244;
const POWER_OF_TWO: f64 = 0.576;
/// The logarithm of a parallel job's width is uniform in a lower stage with this probability, else in an upper one.
const LOWER_STAGE: f64 = 0.86;
const LEAST_LOG2: f64 = 0.8;
const UPPER_STAGE_LOG2: f64 = 2.5;
/// The logarithm of the length in seconds has one of two gamma distributions, with these shapes and scales.
const SHORT: (f64, f64) = (4.2, 0.94);
const LONG: (f64, f64) = (312.0, 0.03);
const LONGEST_LN: f64 = 12.0;

/// Draws jobs that keep `busy` CPUs busy on average.
pub fn draw(count: usize, widest: u32, busy: f64, users: u32, seed: u64) -> Vec<Job> {
    let mut dice = StdRng::seed_from_u64(seed);
    let mut jobs: Vec<Job> = (0..count).map(|_| job(&mut dice, widest)).collect();
    let work: f64 = jobs.iter().map(|job| job.run_ms as f64 * f64::from(job.cpus)).sum();
    jobs.iter_mut().for_each(|job| job.at_ms = (dice.random::<f64>() * work / busy) as u64);
    jobs.sort_by_key(|job| job.at_ms);
    jobs.iter_mut().for_each(|job| job.user = f64::from(users + 1).powf(dice.random()) as u32);
    jobs
}

fn job(dice: &mut StdRng, widest: u32) -> Job {
    let cpus = width(dice, widest);
    let short = 0.78 - 0.0054 * 128.0 * f64::from(cpus) / f64::from(widest);
    let ln_secs = loop {
        let (shape, scale) = if dice.random_bool(short) { SHORT } else { LONG };
        let drawn = gamma(dice, shape) * scale;
        if drawn <= LONGEST_LN {
            break drawn;
        }
    };
    let run_ms = ln_secs.exp() * 1000.0;
    let limit_ms = (run_ms * dice.random_range(1.0..=5.0)) as u64;
    Job {
        user: 0,
        at_ms: 0,
        run_ms: run_ms as u64,
        limit_ms,
        cpus,
        used_bytes: u64::from(cpus) * BYTES_PER_CPU,
    }
}

fn width(dice: &mut StdRng, widest: u32) -> u32 {
    let kind: f64 = dice.random();
    if kind < SERIAL {
        return 1;
    }
    let high = f64::from(widest).log2().max(LEAST_LOG2);
    let middle = (high - UPPER_STAGE_LOG2).max(LEAST_LOG2);
    let stage = if dice.random_bool(LOWER_STAGE) { LEAST_LOG2..=middle } else { middle..=high };
    let log2 = dice.random_range(stage);
    let log2 = if kind < SERIAL + POWER_OF_TWO { log2.round() } else { log2 };
    (log2.exp2().round() as u32).min(widest)
}

/// A gamma distribution with a shape of 1 or more, by the method of Marsaglia and Tsang.
fn gamma(dice: &mut StdRng, shape: f64) -> f64 {
    let base = shape - 1.0 / 3.0;
    loop {
        let [radius, angle, test] = [(); 3].map(|()| 1.0 - dice.random::<f64>());
        let normal = (-2.0 * radius.ln()).sqrt() * (std::f64::consts::TAU * angle).cos();
        let cube = (1.0 + normal / (9.0 * base).sqrt()).powi(3);
        if cube > 0.0 && test.ln() < normal * normal / 2.0 + base * (1.0 - cube + cube.ln()) {
            return base * cube;
        }
    }
}
