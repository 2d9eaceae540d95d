//! Computes the best result without knowledge of the jobs' lengths, if moves cost nothing.

use crate::cluster::Hardware;
use crate::optimum::speeds;
use crate::trace::Job;

/// Number of times that the CPUs are distributed anew in a run.
const STEPS: f64 = 4000.0;

/// The makespan of a rule that knows how lengths are distributed, but not the length of any job, ms. All jobs start at
/// once. `left_ms`: CPU time that a job is expected to need still after it has had so much.
///
/// The job that is expected to need the most gets the fastest CPU. No rule has a lower makespan on average if all CPUs
/// are equal, and if the chance of a job to end always rises with the CPU time that it has had, or always falls (Weber,
/// J. Appl. Prob. 1982).
pub fn told_ms(jobs: &[Job], hardware: &Hardware, left_ms: impl Fn(f64) -> f64) -> f64 {
    let speeds = speeds(hardware);
    let work: f64 = jobs.iter().map(|job| job.cpu_ms as f64).sum();
    let step_ms = work / speeds.iter().sum::<f64>() / STEPS;
    // CPU time that each job still needs, and CPU time that it has had.
    let mut running: Vec<(f64, f64)> = jobs.iter().map(|job| (job.cpu_ms as f64, 0.0)).collect();
    let mut now_ms = 0.0;
    while !running.is_empty() {
        running.sort_by_cached_key(|job| std::cmp::Reverse((left_ms(job.1) * 1e3) as u64));
        let ends = running.iter().zip(&speeds).map(|(job, speed)| job.0 / speed);
        let passed_ms = ends.fold(step_ms, f64::min);
        for (job, speed) in running.iter_mut().zip(&speeds) {
            *job = (job.0 - speed * passed_ms, job.1 + speed * passed_ms);
        }
        now_ms += passed_ms;
        running.retain(|job| job.0 > 1e-3);
    }
    now_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_told_how_lengths_are_distributed() {
        let mut jobs = vec![Job { cpu_ms: 60_000, ..Job::default() }; 3];
        let two = Hardware::alike(2, 1.0);
        let about =
            |found: f64, wanted: f64| assert!((found / wanted - 1.0).abs() < 0.01, "{found}, not {wanted}");
        // The longer the jobs have run, the sooner they end: all get the same.
        about(told_ms(&jobs, &two, |had| 60e3 - had), 90e3);
        // The longer the jobs have run, the longer they will still run: two run to their ends.
        about(told_ms(&jobs, &two, |had| 60e3 + had), 120e3);
        jobs.truncate(1);
        about(told_ms(&jobs, &two, |_| 1.0), 60e3);
    }
}
