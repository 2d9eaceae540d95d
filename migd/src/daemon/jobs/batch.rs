//! Finds the *batch* of a job: programs that it runs side by side, again and again, for some seconds each.
//!
//! The balancer would find each run when half of it is over, and the family as a whole has only one node. So the next runs
//! are placed at their start, as with `mosrun --spread`.

use super::{Jobs, Process};
use api::JobSpec;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

/// CPU time of a run at the last look before its end, ms. A move would cost a shorter one more than a tenth, and the
/// balancer is in time for a longer one.
const RUN_MS: Range<u64> = 750..16_000;
/// The most that a run may lose by the transfer of its memory and by calls home, as a part of its CPU time.
const MOST_LOST: f64 = 0.25;
/// A program is forgotten if no run ends within this time and twice the life of the last one.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a program is kept out after one of its runs could not leave by itself. Its family may be able to.
const BARRED: Duration = Duration::from_secs(60);

/// The programs, by their names.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    programs: BTreeMap<String, Program>,
    /// Programs that are kept out, and until when.
    barred: BTreeMap<String, Instant>,
}

#[derive(Debug, Clone)]
struct Program {
    /// The time at which the program is forgotten.
    until: Instant,
    /// The memory of its largest run, bytes.
    bytes: u64,
}

impl Batch {
    /// Whether the job has no such program.
    pub fn is_empty(&self) -> bool {
        self.programs.is_empty()
    }
}

impl Jobs {
    /// Learns from the processes that had ended at the last look. `bytes_per_sec`: what a move carries. `min_age_ms`: the
    /// age before which the balancer moves nobody.
    pub fn find_batches(&mut self, bytes_per_sec: f64, min_age_ms: u64, now: Instant) {
        let ended = || self.departed.values().map(|(process, _)| process);
        for run in ended().filter(|run| run.age_ms >= min_age_ms) {
            // A program is small at its start, and a forked worker as large as its parent.
            let origin = self.processes.get(&run.parent).filter(|parent| parent.comm == run.comm);
            let transfer_ms = origin.map_or(0.0, |parent| parent.rss_bytes as f64 / bytes_per_sec * 1000.0);
            // A process that the last look has found first may be the run's successor. It has no demand yet.
            let ran_beside = |other: &Process| {
                (other.kept.job, &other.comm) == (run.kept.job, &run.comm)
                    && ![run.kept.pid, run.parent].contains(&other.kept.pid)
                    && other.demand.value() > 0.5
            };
            if was_worth_a_move(run, transfer_ms)
                && self.processes.values().chain(ended()).any(ran_beside)
                && let Some(job) = self.jobs.get_mut(&run.kept.job).filter(|job| is_free(&job.spec))
            {
                let until = now + PATIENCE + 2 * Duration::from_millis(run.age_ms);
                let bytes =
                    job.batch.programs.get(&run.comm).map_or(0, |program| program.bytes).max(run.rss_bytes);
                job.batch.programs.insert(run.comm.clone(), Program { until, bytes });
            }
        }
        let tied = self.processes.values().chain(ended()).filter(|run| is_tied(run) && self.is_in_batch(run));
        for run in tied.collect::<Vec<_>>() {
            if let Some(job) = self.jobs.get_mut(&run.kept.job) {
                job.batch.barred.insert(run.comm.clone(), now + BARRED);
            }
        }
        for Batch { programs, barred } in self.jobs.values_mut().map(|job| &mut job.batch) {
            barred.retain(|_, until| *until > now);
            programs.retain(|name, program| program.until > now && !barred.contains_key(name));
        }
    }

    /// The memory that earlier runs of a program of a batch have needed, bytes.
    pub fn grows_to(&self, process: &Process) -> Option<u64> {
        Some(self.jobs.get(&process.kept.job)?.batch.programs.get(&process.comm)?.bytes)
    }

    /// Whether a process is a run of its job's batch. The parent of forked workers has their name, and is none.
    pub fn is_in_batch(&self, process: &Process) -> bool {
        self.grows_to(process).is_some()
            && self.processes.contains_key(&process.parent)
            && process.children.total_ms < RUN_MS.start
    }
}

fn is_tied(run: &Process) -> bool {
    run.is_joined || run.retreats > 0 || run.cantmove.is_some()
}

fn was_worth_a_move(run: &Process, transfer_ms: f64) -> bool {
    let cpu_ms = run.total_cpu_ms.max(run.cpu_ms).max(run.away_ms);
    let waits = loadsched::waits_for(run.home_calls.calls_per_cpu_sec(), run.home_calls.bytes_per_cpu_sec());
    RUN_MS.contains(&cpu_ms) && !is_tied(run) && waits + transfer_ms / cpu_ms as f64 <= MOST_LOST
}

/// Whether the user leaves it to the balancer how a job moves.
fn is_free(spec: &JobSpec) -> bool {
    let is_held = spec.home || spec.locked || spec.io_bound;
    !is_held && !spec.spread && spec.checkpoints.is_none() && spec.max_downtime_ms.is_none()
}

#[cfg(test)]
mod tests {
    use super::super::Stat;
    use super::*;

    fn look(jobs: &mut Jobs, children: &[i32], now: Instant) {
        let stat =
            |pid, parent| (pid, Stat { pid, parent, state: 'R', comm: "perl".into(), ..Stat::default() });
        jobs.scanned("n1", &children.iter().map(|&pid| stat(pid, 10)).chain([stat(10, 1)]).collect(), now);
        jobs.find_batches(1e8, 1000, now);
    }

    /// A job whose `children` have computed for two seconds, after the first of them has been followed by number 20.
    fn after(spec: JobSpec, children: &[i32], change: fn(&mut Process)) -> Jobs {
        let (mut jobs, now) = (Jobs::default(), Instant::now());
        jobs.register("n1", &Stat { pid: 10, ..Stat::default() }, 0, spec);
        look(&mut jobs, children, now);
        for process in jobs.processes.values_mut() {
            process.demand.see(1.0, 60.0);
            (process.total_cpu_ms, process.age_ms) = (2000, 4000);
            change(process);
        }
        look(&mut jobs, &[&children[1..], &[20]].concat(), now);
        jobs
    }

    fn batch(jobs: &Jobs) -> Vec<i32> {
        jobs.processes.values().filter(|one| jobs.is_in_batch(one)).map(|one| one.kept.pid).collect()
    }

    #[test]
    fn programs_side_by_side_are_a_batch_until_none_ends_any_more() {
        let mut jobs = after(JobSpec::default(), &[11, 12], |run| run.rss_bytes = 1 << 30);
        assert_eq!(jobs.grows_to(&jobs.processes[&20]), Some(1 << 30));
        assert_eq!(batch(&jobs), [12, 20]);
        look(&mut jobs, &[12, 20], Instant::now() + Duration::from_secs(14));
        assert_eq!(batch(&jobs), [0; 0]);
    }

    #[test]
    fn programs_that_would_not_gain_or_may_not_go_are_none() {
        assert_eq!(batch(&after(JobSpec::default(), &[11], |_| ())), [0; 0], "one after the other");
        let changes: [fn(&mut Process); 7] = [
            |run| run.total_cpu_ms = 300,
            |run| run.total_cpu_ms = 60_000,
            |run| run.age_ms = 900,
            |run| run.is_joined = true,
            |run| run.retreats = 1,
            |run| run.cantmove = (run.kept.pid == 12).then(|| "another run shares memory".into()),
            |run| run.home_calls.away(Instant::now(), 2000, 50_000, 0),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            assert_eq!(batch(&after(JobSpec::default(), &[11, 12], change)), [0; 0], "change {number}");
        }
        let run = &after(JobSpec::default(), &[11, 12], |_| ()).processes[&12];
        assert!(was_worth_a_move(run, 100.0) && !was_worth_a_move(run, 1000.0), "the fork of a large parent");
        let io_bound = JobSpec { io_bound: true, ..JobSpec::default() };
        assert_eq!(batch(&after(io_bound, &[11, 12], |_| ())), [0; 0]);
    }
}
