//! Reads the jobs to simulate: one JSON object a line for each.
//!
//! A job is one process. Processes that name a parent form a tree with it: a build, a script, a pool of workers.

use crate::cluster::Hardware;
use anyhow::{Context, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Deserialize;

use std::path::Path;

/// One process: it has one thread that computes, and may wait for files and for the processes that it starts.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Job {
    /// Time of the start, ms.
    pub at_ms: u64,
    /// Name of the node on which the job starts; absent: the first one.
    pub home: String,
    /// CPU time that the job needs on a standard CPU, ms.
    pub cpu_ms: u64,
    /// The length that the policy is told, as from earlier runs, ms; absent: none.
    pub expected_cpu_ms: Option<u64>,
    /// Memory of the job, bytes.
    pub mem_bytes: u64,
    /// Memory that the job writes to, bytes a second; each page counts once.
    pub dirty_bytes_per_sec: u64,
    /// System calls that home has to make for the job, for each second of CPU time.
    pub home_calls_per_sec: f64,
    /// Bytes that the job reads and writes in its home's files, for each second of CPU time.
    pub home_io_bytes_per_sec: u64,
    /// CPU time after which the job starts another program each time, ms, for which it has to be at home; 0: never.
    pub starts_every_ms: u64,
    /// Part of the job's calls that can be seen while it is at home.
    pub calls_seen: f64,
    /// The job is not the cluster's: it stays where it starts, and the makespan does not wait for its end.
    pub foreign: bool,
    /// Number of the process that starts this one, from 1, in the order of the trace; absent: the process is a job's first
    /// one. A parent first uses its own CPU time. Then it starts its children in their order, and ends after the last one.
    pub parent: Option<usize>,
    /// Number of children that run at a time; 0: all of them.
    pub at_once: usize,
    /// Part of the time in which the process wants to run. A part of a pipeline waits for the slowest one.
    pub wants: f64,
    /// The process shares memory with its children, so they can only move together.
    pub joined: bool,
}

impl Default for Job {
    fn default() -> Job {
        Job {
            at_ms: 0,
            home: String::new(),
            cpu_ms: 1000,
            expected_cpu_ms: None,
            mem_bytes: 64 << 20,
            dirty_bytes_per_sec: 0,
            home_calls_per_sec: 0.0,
            home_io_bytes_per_sec: 0,
            starts_every_ms: 0,
            calls_seen: 1.0,
            foreign: false,
            parent: None,
            at_once: 0,
            wants: 1.0,
            joined: false,
        }
    }
}

impl Job {
    /// A loop that never ends, and is not the cluster's.
    pub fn foreign_loop() -> Job {
        Job { cpu_ms: 1 << 40, mem_bytes: 1 << 20, foreign: true, ..Job::default() }
    }
}

/// Reads a trace from a file.
pub fn read(path: &Path) -> Result<Vec<Job>> {
    const MOST_BYTES: u64 = 128 << 20;
    const LATEST_MS: u64 = 30 * 86_400_000;
    let text = api::files::read_text(path, MOST_BYTES)
        .with_context(|| format!("{} cannot be read", path.display()))?;
    let mut jobs = Vec::new();
    for (number, line) in text.lines().enumerate() {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let job: Job = serde_json::from_str(line)
            .with_context(|| format!("{}, line {}: not a job", path.display(), number + 1))?;
        let place = || format!("{}, line {}", path.display(), number + 1);
        ensure!(
            job.at_ms <= LATEST_MS,
            "{}: `at_ms` counts from the trace's beginning, for 30 days at most",
            place()
        );
        ensure!(job.cpu_ms > 0, "{}: `cpu_ms` must be above 0", place());
        ensure!(job.wants > 0.0 && job.wants <= 1.0, "{}: `wants` must be above 0, and at most 1", place());
        let is_earlier = job.parent.is_none_or(|parent| (1..=jobs.len()).contains(&parent));
        ensure!(is_earlier, "{}: `parent` must be the number of an earlier process", place());
        ensure!(job.parent.is_none() || job.home.is_empty(), "{}: a child has its parent's `home`", place());
        jobs.push(job);
    }
    ensure!(!jobs.is_empty(), "{} has no jobs", path.display());
    Ok(jobs)
}

/// The same jobs with lengths that the policy knows within this factor; 1: exactly.
pub fn expecting(jobs: &[Job], factor: f64, seed: u64) -> Vec<Job> {
    let mut dice = StdRng::seed_from_u64(seed);
    let mut expected = |job: &Job| {
        let wrong = factor.powf(dice.random_range(-1.0..=1.0));
        Job { expected_cpu_ms: Some((job.cpu_ms as f64 * wrong) as u64), ..job.clone() }
    };
    jobs.iter().map(&mut expected).collect()
}

/// The index of each job's home.
pub fn homes(jobs: &[Job], hardware: &Hardware) -> Result<Vec<usize>> {
    let names: std::collections::HashMap<&str, usize> =
        hardware.nodes.iter().enumerate().map(|(index, node)| (node.name.as_str(), index)).collect();
    let mut homes: Vec<usize> = Vec::with_capacity(jobs.len());
    for job in jobs {
        homes.push(match (job.parent, job.home.as_str()) {
            (Some(parent), _) => homes[parent - 1],
            (None, "") => 0,
            (None, name) => match names.get(name) {
                Some(index) => *index,
                None => bail!("a job starts on {name}, and the cluster has no such node"),
            },
        });
    }
    Ok(homes)
}

/// The least time that each process takes with all that it starts, on CPUs of speed 1, ms. `cpus`: the most CPUs of a node.
/// Processes that share memory cannot use more.
pub fn spans_ms(jobs: &[Job], cpus: f64) -> Vec<f64> {
    let mut spans: Vec<f64> = jobs.iter().map(|job| job.cpu_ms as f64 / job.wants).collect();
    // The sum and the greatest of the children's spans, by parent. Children come after their parents.
    let mut below = vec![(0.0_f64, 0.0_f64); jobs.len()];
    for index in (0..jobs.len()).rev() {
        let (sum, longest) = below[index];
        let at_once = match jobs[index].at_once {
            0 => f64::INFINITY,
            some => some as f64,
        };
        let most = if jobs[index].joined { cpus.min(at_once) } else { at_once };
        spans[index] += longest.max(sum / most);
        if let Some(parent) = jobs[index].parent {
            let (sum, longest) = &mut below[parent - 1];
            (*sum, *longest) = (*sum + spans[index], longest.max(spans[index]));
        }
    }
    spans
}
