//! The least makespan of any schedule that knows all lengths, moves jobs at no cost, and can interrupt every job.
//!
//! It is exact for jobs that are all there at the start: McNaughton (1959) for equal CPUs, Horvath, Lam, Sethi (J. ACM
//! 1977) for unequal ones. It is a lower bound for jobs that come over time, and for those that need memory or files.

use crate::cluster::Hardware;
use crate::trace::{Job, spans_ms};

/// The speeds of all CPUs, the fastest first. A share of a CPU counts as a slower CPU.
pub(crate) fn speeds(hardware: &Hardware) -> Vec<f64> {
    let mut speeds = Vec::new();
    for node in &hardware.nodes {
        let whole = node.cpus.floor();
        speeds.extend(std::iter::repeat_n(node.speed, whole as usize));
        if node.cpus > whole {
            speeds.push((node.cpus - whole) * node.speed);
        }
    }
    speeds.sort_by(|a, b| b.total_cmp(a));
    speeds
}

/// The greatest lower bound of the makespan: the longest jobs on the fastest CPUs, for each number of them, and all
/// jobs on all CPUs.
fn together(lengths: &mut [f64], speeds: &[f64]) -> f64 {
    lengths.sort_by(|a, b| b.total_cmp(a));
    let (mut work, mut power, mut longest) = (0.0, 0.0, 0.0_f64);
    for (index, length) in lengths.iter().enumerate() {
        work += length;
        power += speeds.get(index).copied().unwrap_or(0.0);
        // Once all CPUs are busy, only the sum of all work counts.
        if index < speeds.len() {
            longest = longest.max(work / power);
        }
    }
    longest.max(work / power)
}

/// The least makespan, ms from the start of the trace. For jobs of several processes, it is a lower bound.
pub fn makespan_ms(jobs: &[Job], hardware: &Hardware) -> f64 {
    let speeds = speeds(hardware);
    let fastest = speeds.first().copied().unwrap_or(1.0);
    let ends = jobs.iter().zip(spans_ms(jobs, hardware.most_cpus())).filter(|(job, _)| job.parent.is_none());
    let longest = ends.map(|(job, span_ms)| job.at_ms as f64 + span_ms / fastest).fold(0.0, f64::max);
    let mut starts: Vec<u64> = jobs.iter().map(|job| job.at_ms).collect();
    starts.sort_unstable();
    starts.dedup();
    // Every start time gives a valid bound, so some of many are enough.
    let step = starts.len().div_ceil(64);
    let bound = |at: u64| {
        let mut left: Vec<f64> =
            jobs.iter().filter(|job| job.at_ms >= at).map(|job| job.cpu_ms as f64).collect();
        at as f64 + together(&mut left, &speeds)
    };
    starts.into_iter().step_by(step.max(1)).map(bound).fold(longest, f64::max)
}

/// The makespan if the running jobs always shared all CPUs evenly, and moved at no cost. No better result can be
/// expected of a rule that does not know how long jobs run.
pub fn shared_ms(jobs: &[Job], hardware: &Hardware) -> f64 {
    let speeds = speeds(hardware);
    let mut coming: Vec<(f64, f64)> = jobs.iter().map(|job| (job.at_ms as f64, job.cpu_ms as f64)).collect();
    coming.sort_by(|a, b| b.0.total_cmp(&a.0));
    // Each running job is stored as the work that every job will have had when this one ends.
    let mut running: Vec<f64> = Vec::new();
    let (mut now, mut had) = (0.0, 0.0);
    loop {
        let next = coming.last().map(|job| job.0);
        let Some(first) = running.iter().copied().min_by(f64::total_cmp) else {
            let Some((at, work)) = coming.pop() else { return now };
            now = at;
            running.push(had + work);
            continue;
        };
        let rate = speeds.iter().take(running.len()).sum::<f64>() / running.len() as f64;
        let ends = now + (first - had) / rate;
        match next.filter(|at| *at <= ends) {
            Some(at) => {
                had += (at - now) * rate;
                now = at;
                running.push(had + coming.pop().map_or(0.0, |job| job.1));
            }
            None => {
                (now, had) = (ends, first);
                running.retain(|end| *end > first);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Machine;

    fn jobs(lengths: &[u64]) -> Vec<Job> {
        lengths.iter().map(|cpu_ms| Job { cpu_ms: *cpu_ms, ..Job::default() }).collect()
    }

    #[test]
    fn known_cases() {
        let two = Hardware::alike(2, 1.0);
        assert_eq!(makespan_ms(&jobs(&[3, 3, 3]), &two), 4.5, "McNaughton: wrapped around");
        assert_eq!(makespan_ms(&jobs(&[9, 1, 1]), &two), 9.0, "nobody runs on two CPUs at once");
        let mut unequal = Hardware::alike(2, 1.0);
        unequal.nodes[1] = Machine { speed: 2.0, ..unequal.nodes[1].clone() };
        assert_eq!(makespan_ms(&jobs(&[6, 3]), &unequal), 3.0);
        assert_eq!(makespan_ms(&jobs(&[8, 1]), &unequal), 4.0, "the long one on the fast CPU");
        assert_eq!(makespan_ms(&jobs(&[4, 4, 4]), &unequal), 4.0);
        let mut late = jobs(&[4, 4]);
        late[1].at_ms = 10;
        assert_eq!(makespan_ms(&late, &two), 14.0);
        assert_eq!(makespan_ms(&jobs(&[4]), &Hardware::alike(1, 0.5)), 8.0);
    }
}
