//! `loadsim queue`: a trace of batch jobs through [`loadsched::queue::decide`], as the queue has it and as EASY backfill.

mod outcome;
mod replay;
mod swf;
mod workload;

use anyhow::{Result, ensure};
use command_line::output::aligned;
use loadsched::Settings;
use outcome::Outcome;
use replay::replay;
use serde::Serialize;
use std::path::PathBuf;

/// The options of `loadsim queue`.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// The jobs, in the Standard Workload Format. Without it, they are drawn from the model of Lublin and Feitelson.
    #[arg(long, value_name = "FILE.swf", conflicts_with_all = ["jobs", "load", "widest", "users"])]
    trace: Option<PathBuf>,
    /// Nodes.
    #[arg(long, default_value_t = 1000)]
    nodes: u32,
    /// CPUs of each node.
    #[arg(long, default_value_t = 16)]
    cpus: u32,
    /// Jobs to draw.
    #[arg(long, default_value_t = 10_000)]
    jobs: usize,
    /// The part of the cluster's CPU time that the drawn jobs ask for.
    #[arg(long, default_value_t = 0.9)]
    load: f64,
    /// CPUs of the widest job that is drawn [default: all].
    #[arg(long, value_name = "CPUS")]
    widest: Option<u32>,
    /// Users among whom the drawn jobs are dealt, for fair share.
    #[arg(long, default_value_t = 1)]
    users: u32,
    /// A job takes free CPUs on any number of nodes, so that there is no fragmentation for moves to undo.
    #[arg(long)]
    scatter: bool,
}

/// A batch job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Job {
    user: u32,
    at_ms: u64,
    run_ms: u64,
    /// Its time limit, which is not below `run_ms`.
    limit_ms: u64,
    cpus: u32,
    /// The memory that a move copies.
    used_bytes: u64,
}

/// What a job uses for each CPU if the trace does not say.
const BYTES_PER_CPU: u64 = 1 << 30;

/// The result of both replays.
#[derive(Debug, Serialize)]
pub struct Report {
    jobs: usize,
    /// Jobs of the trace that never ran, or are wider than the cluster.
    skipped: usize,
    /// EASY backfill, in the order of submission.
    without_moves: Outcome,
    /// The queue, with fair share and moves.
    with_moves: Outcome,
    /// The mean wait with moves, as a part of that without. Absent: nothing waits without.
    wait_ratio: Option<f64>,
}

/// Replays the jobs twice. Moves take the time that `settings` give.
pub fn compare(options: &Options, seed: u64, settings: &Settings) -> Result<Report> {
    let Options { nodes, cpus, jobs, load, users, .. } = *options;
    ensure!((1..=100_000).contains(&nodes), "--nodes must be between 1 and 100000");
    ensure!((1..=4096).contains(&cpus), "--cpus must be between 1 and 4096");
    let all = nodes * cpus;
    let (mut jobs, listed) = match &options.trace {
        Some(path) => swf::read(path)?,
        None => {
            let widest = options.widest.unwrap_or(all);
            ensure!((1..=1_000_000).contains(&jobs), "--jobs must be between 1 and 1000000");
            ensure!((0.01..=2.0).contains(&load), "--load must be between 0.01 and 2");
            ensure!((1..=all).contains(&widest), "--widest must be between 1 and the cluster's {all} CPUs");
            ensure!((1..=100_000).contains(&users), "--users must be between 1 and 100000");
            (workload::draw(jobs, widest, load * f64::from(all), users, seed), jobs)
        }
    };
    jobs.retain(|job| job.cpus <= all);
    ensure!(!jobs.is_empty(), "the trace has no job that ran and fits {all} CPUs");
    let [without_moves, with_moves] =
        [None, Some(settings)].map(|moves| replay(&jobs, nodes as usize, cpus, options.scatter, moves));
    let wait_ratio = (without_moves.mean_wait_secs > 0.0)
        .then(|| with_moves.mean_wait_secs / without_moves.mean_wait_secs);
    Ok(Report { jobs: jobs.len(), skipped: listed - jobs.len(), without_moves, with_moves, wait_ratio })
}

impl Report {
    /// As text.
    pub fn table(&self) -> String {
        let row = |name: &str, outcome: &Outcome| {
            vec![
                name.to_string(),
                format!("{:.1} s", outcome.mean_wait_secs),
                format!("{:.0} s", outcome.wide_mean_wait_secs),
                format!("{:.0} s", outcome.p99_wait_secs),
                format!("{:.0} s", outcome.longest_wait_secs),
                format!("{:.2}", outcome.bounded_slowdown),
                format!("{:.3}", outcome.utilisation),
                outcome.moves.to_string(),
            ]
        };
        let head = ["", "mean wait", "wide jobs", "99 %", "longest", "slowdown", "utilisation", "moves"];
        let table =
            aligned(&head, &[row("EASY backfill", &self.without_moves), row("the queue", &self.with_moves)]);
        let ratio =
            self.wait_ratio.map(|ratio| format!("the queue's mean wait is {ratio:.2} of EASY backfill's\n"));
        format!("{} jobs, {} skipped\n{table}{}", self.jobs, self.skipped, ratio.unwrap_or_default())
    }
}
