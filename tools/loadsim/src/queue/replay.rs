//! Carries the queue's plans out in virtual time.
//!
//! All jobs are one user's, so the order is that of submission. Unless it may scatter, a job needs the fewest nodes
//! that hold its CPUs. Only one on a single node moves: meanwhile it holds both nodes, and makes no progress. Memory is
//! never short.

use super::Job;
use loadsched::Settings;
use loadsched::queue::{Amount, Node, Plan, Running, Shape, Share, Usage, View, Waiting, decide, move_ms};
use serde::Serialize;

/// Backfill looks at so many waiting jobs.
const DEPTH: usize = 1000;
/// For the bounded slowdown, a job is at least so long, ms.
const SHORTEST_MS: u64 = 10_000;

/// The figures of one replay.
#[derive(Debug, Default, Serialize)]
pub struct Outcome {
    pub mean_wait_secs: f64,
    /// The mean time from submission to end, in lengths of the job.
    pub bounded_slowdown: f64,
    /// The part of the CPUs that jobs used, from the first submission to the last end.
    pub utilisation: f64,
    pub moves: usize,
}

/// A job that runs.
struct Task<'a> {
    job: &'a Job,
    shares: Vec<Share>,
    ends_at_ms: u64,
    arrives_at_ms: Option<u64>,
}

struct Cluster<'a> {
    nodes: Vec<Node>,
    everywhere: Vec<bool>,
    may_scatter: bool,
    moves: Option<&'a Settings>,
    now_ms: u64,
    waiting: Vec<&'a Job>,
    running: Vec<Task<'a>>,
    /// Its means are sums until the end.
    outcome: Outcome,
}

/// Replays jobs that are sorted by submission and fit the cluster. `moves` has their cost; without it nothing moves.
pub fn replay(jobs: &[Job], nodes: usize, cpus: u32, may_scatter: bool, moves: Option<&Settings>) -> Outcome {
    let node = Node { total: Amount { cpus, ..Amount::default() }, is_open: true, ..Node::default() };
    let mut cluster = Cluster {
        nodes: vec![node; nodes],
        everywhere: vec![true; nodes],
        may_scatter,
        moves,
        now_ms: 0,
        waiting: Vec::new(),
        running: Vec::new(),
        outcome: Outcome::default(),
    };
    let mut coming = jobs.iter().peekable();
    loop {
        let events = cluster.running.iter().map(|task| task.arrives_at_ms.unwrap_or(task.ends_at_ms));
        let Some(now_ms) = events.chain(coming.peek().map(|job| job.at_ms)).min() else { break };
        cluster.advance(now_ms);
        cluster.waiting.extend(std::iter::from_fn(|| coming.next_if(|job| job.at_ms <= now_ms)));
        if !cluster.waiting.is_empty() {
            cluster.carry_out(cluster.plan());
        }
    }
    let work: f64 = jobs.iter().map(|job| job.run_ms as f64 * f64::from(job.cpus)).sum();
    let span_ms = cluster.now_ms - jobs.first().map_or(0, |job| job.at_ms);
    Outcome {
        mean_wait_secs: cluster.outcome.mean_wait_secs / jobs.len() as f64,
        bounded_slowdown: cluster.outcome.bounded_slowdown / jobs.len() as f64,
        utilisation: work / (span_ms as f64 * nodes as f64 * f64::from(cpus)),
        moves: cluster.outcome.moves,
    }
}

impl Cluster<'_> {
    /// Ends the moves and the jobs whose time has come.
    fn advance(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.running.retain_mut(|task| {
            if task.arrives_at_ms.take_if(|at_ms| *at_ms <= now_ms).is_some() {
                task.shares.remove(0);
            }
            if task.ends_at_ms <= now_ms {
                let slowdown = (now_ms - task.job.at_ms) as f64 / task.job.run_ms.max(SHORTEST_MS) as f64;
                self.outcome.bounded_slowdown += slowdown.max(1.0);
            }
            task.ends_at_ms > now_ms
        });
    }

    fn plan(&self) -> Plan {
        let running = self.running.iter().map(|task| Running {
            user: 0,
            shares: &task.shares,
            ends_at_ms: Some(task.ends_at_ms.saturating_add(task.job.limit_ms - task.job.run_ms)),
            is_leaving: task.arrives_at_ms.is_some(),
            movable_to: if self.moves.is_some() { &self.everywhere } else { &[] },
            can_park: false,
            used_bytes: task.job.used_bytes,
            priority: 0,
            is_urgent: false,
            limits: &[],
        });
        let waiting = self.waiting.iter().take(DEPTH).map(|job| {
            let nodes = job.cpus.div_ceil(self.nodes[0].total.cpus);
            Waiting {
                user: 0,
                count: 1,
                shape: Shape {
                    ranks: Some(job.cpus),
                    nodes: (!self.may_scatter).then_some((nodes, nodes)),
                    cpus_per_rank: 1,
                    ..Shape::default()
                },
                allowed: &self.everywhere,
                time_ms: Some(job.limit_ms),
                priority: 0,
                is_urgent: false,
                limits: &[],
            }
        });
        let (running, waiting): (Vec<_>, Vec<_>) = (running.collect(), waiting.collect());
        let usage = &Usage::default();
        decide(&View {
            now_ms: self.now_ms,
            nodes: &self.nodes,
            running: &running,
            waiting: &waiting,
            limits: &[],
            usage,
        })
    }

    fn carry_out(&mut self, mut plan: Plan) {
        for (index, node) in plan.moves {
            let task = &mut self.running[index];
            let takes_ms = self.moves.map_or(0, |settings| move_ms(settings, task.job.used_bytes));
            task.shares.push(Share { node, ..task.shares[0] });
            task.arrives_at_ms = Some(self.now_ms.saturating_add(takes_ms));
            task.ends_at_ms = task.ends_at_ms.saturating_add(takes_ms);
            self.outcome.moves += 1;
        }
        plan.starts.sort_by_key(|start| std::cmp::Reverse(start.0));
        for (index, shares) in plan.starts {
            let job = self.waiting.remove(index);
            self.outcome.mean_wait_secs += (self.now_ms - job.at_ms) as f64 / 1000.0;
            let ends_at_ms = self.now_ms.saturating_add(job.run_ms);
            self.running.push(Task { job, shares, ends_at_ms, arrives_at_ms: None });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_spares_a_wide_job_its_wait() {
        let job = |at_ms, run_ms, cpus| Job { at_ms, run_ms, limit_ms: run_ms, cpus, used_bytes: 1 << 30 };
        // The short job leaves a CPU free on each node.
        let jobs = [job(0, 100_000, 1), job(0, 1000, 1), job(0, 100_000, 1), job(2000, 1000, 2)];
        let settings = Settings::default();
        let (without, with) = (replay(&jobs, 2, 2, false, None), replay(&jobs, 2, 2, false, Some(&settings)));
        assert_eq!((without.moves, without.mean_wait_secs), (0, 98.0 / 4.0));
        assert_eq!((with.moves, with.mean_wait_secs), (1, move_ms(&settings, 1 << 30) as f64 / 4000.0));
    }
}
