//! Carries the queue's plans out in virtual time.
//!
//! For EASY backfill all jobs are one user's, so the order is that of submission, and nothing moves.
//! Unless it may scatter, a job needs the fewest nodes
//! that hold its CPUs. Only one on a single node moves: meanwhile it holds both nodes, and makes no progress. Memory is
//! never short.

use super::Job;
use super::outcome::Outcome;
use loadsched::Settings;
use loadsched::queue::{
    Amount, Node, Plan, Running, Shape, Share, Stalls, Usage, View, Waiting, decide, move_ms,
};

/// Backfill looks at so many waiting jobs.
const DEPTH: usize = 1000;

/// A job that runs.
struct Task<'a> {
    job: &'a Job,
    shares: Vec<Share>,
    since_ms: u64,
    ends_at_ms: u64,
    arrives_at_ms: Option<u64>,
}

struct Cluster<'a> {
    nodes: Vec<Node>,
    everywhere: Vec<bool>,
    may_scatter: bool,
    /// Absent: EASY backfill.
    settings: Option<&'a Settings>,
    now_ms: u64,
    waiting: Vec<&'a Job>,
    running: Vec<Task<'a>>,
    usage: Usage,
    stalls: Stalls,
    /// The jobs that have ended, and when.
    ends: Vec<(&'a Job, u64)>,
    moves: usize,
}

/// Replays jobs that are sorted by submission and fit the cluster. `settings` has the cost of moves; without it, the
/// replay is EASY backfill.
pub fn replay(
    jobs: &[Job],
    nodes: usize,
    cpus: u32,
    may_scatter: bool,
    settings: Option<&Settings>,
) -> Outcome {
    let node = Node { total: Amount { cpus, ..Amount::default() }, is_open: true, ..Node::default() };
    let mut cluster = Cluster {
        nodes: vec![node; nodes],
        everywhere: vec![true; nodes],
        may_scatter,
        settings,
        now_ms: 0,
        waiting: Vec::new(),
        running: Vec::new(),
        usage: Usage::default(),
        stalls: Stalls::new(),
        ends: Vec::new(),
        moves: 0,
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
    Outcome::new(&cluster.ends, nodes as f64 * f64::from(cpus), cluster.moves)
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
                self.usage.add(
                    task.job.user,
                    f64::from(task.job.cpus) * (now_ms - task.since_ms) as f64,
                    now_ms,
                );
                self.ends.push((task.job, now_ms));
            }
            task.ends_at_ms > now_ms
        });
    }

    fn plan(&self) -> Plan {
        let user = |job: &Job| if self.settings.is_some() { job.user } else { 0 };
        let running = self.running.iter().map(|task| Running {
            user: user(task.job),
            shares: &task.shares,
            ends_at_ms: Some(task.ends_at_ms.saturating_add(task.job.limit_ms - task.job.run_ms)),
            is_leaving: task.arrives_at_ms.is_some(),
            movable_to: if self.settings.is_some() { &self.everywhere } else { &[] },
            can_park: false,
            used_bytes: task.job.used_bytes,
            is_urgent: false,
            limits: &[],
        });
        let waiting = self.waiting.iter().take(DEPTH).map(|job| {
            let nodes = job.cpus.div_ceil(self.nodes[0].total.cpus);
            Waiting {
                user: user(job),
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

        decide(&View {
            now_ms: self.now_ms,
            nodes: &self.nodes,
            running: &running,
            waiting: &waiting,
            limits: &[],
            usage: &self.usage,
            weights: Default::default(),
            stalls: &self.stalls,
        })
    }

    fn carry_out(&mut self, mut plan: Plan) {
        self.stalls = plan.stalls;
        for (index, node) in plan.moves {
            let task = &mut self.running[index];
            let takes_ms = self.settings.map_or(0, |settings| move_ms(settings, task.job.used_bytes));
            task.shares.push(Share { node, ..task.shares[0] });
            task.arrives_at_ms = Some(self.now_ms.saturating_add(takes_ms));
            task.ends_at_ms = task.ends_at_ms.saturating_add(takes_ms);
            self.moves += 1;
        }
        plan.starts.sort_by_key(|start| std::cmp::Reverse(start.0));
        for (index, shares) in plan.starts {
            let job = self.waiting.remove(index);

            let ends_at_ms = self.now_ms.saturating_add(job.run_ms);
            self.running.push(Task { job, shares, since_ms: self.now_ms, ends_at_ms, arrives_at_ms: None });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(at_ms: u64, run_ms: u64, cpus: u32) -> Job {
        Job { user: 0, at_ms, run_ms, limit_ms: run_ms, cpus, used_bytes: 1 << 30 }
    }

    #[test]
    fn a_wide_job_of_a_heavy_user_waits_for_a_day() {
        const HOUR_MS: u64 = 3_600_000;
        // For a week, another user's jobs overlap, so that the node is never empty.
        let mut jobs = vec![job(0, 100 * HOUR_MS, 4), job(100 * HOUR_MS, HOUR_MS, 4)];
        jobs.extend((99..270).map(|hour| Job { user: 1, ..job(hour * HOUR_MS, 3 * HOUR_MS / 2, 1) }));
        jobs.sort_by_key(|job| job.at_ms);
        let wide_hours = |settings| 2.0 * replay(&jobs, 1, 4, false, settings).wide_mean_wait_secs / 3600.0;
        assert_eq!([wide_hours(None), wide_hours(Some(&Settings::default()))], [1.5, 24.5]);
    }

    #[test]
    fn a_move_spares_a_wide_job_its_wait() {
        // The short job leaves a CPU free on each node.
        let jobs = [job(0, 100_000, 1), job(0, 1000, 1), job(0, 100_000, 1), job(2000, 1000, 2)];
        let settings = Settings::default();
        let (without, with) = (replay(&jobs, 2, 2, false, None), replay(&jobs, 2, 2, false, Some(&settings)));
        assert_eq!((without.moves, without.mean_wait_secs), (0, 98.0 / 4.0));
        assert_eq!((without.wide_mean_wait_secs, without.longest_wait_secs), (98.0, 98.0));
        // Both the wide job and the one that moves lose that time.
        assert_eq!((with.moves, with.mean_wait_secs), (1, move_ms(&settings, 1 << 30) as f64 / 2000.0));
    }
}
