//! Finds the *batch* of a job: programs that it runs side by side, again and again, for up to some seconds each.
//!
//! The balancer would find each run when half of it is over, and the family as a whole has only one node. So the next runs
//! are placed at their start, as with `mosrun --spread`.

use super::{Jobs, Process};
use api::JobSpec;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

/// CPU time of a run at the last look before its end, ms. A shorter one gains nothing by a move, and the balancer is in time
/// for a longer one.
const RUN_MS: Range<u64> = 150..16_000;
/// A move costs a run of less CPU time more than a tenth, ms. So such runs are no reason for a family to come home or to stay there.
const SHORT_MS: u64 = 750;
/// The age by which the balancer has sent a family away from a busy home, ms.
const STAYED_MS: u64 = 3000;
/// Time between two looks, ms. Ages are those of the look before this one.
const LOOK_MS: u64 = 1000;
/// A run suffers away if its calls home take so many times its CPU time.
const SUFFERS: f64 = 2.0;
/// The most that a run may lose by the transfer of its memory and by calls home, as a part of its CPU time.
const MOST_LOST: f64 = 0.25;
/// A program is forgotten if no run ends within this time and twice the life of the last one.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a program is kept out after one of its runs could not leave by itself. Its family may be able to.
const BARRED: Duration = Duration::from_secs(60);

/// The circumstances of a look.
#[derive(Debug, Clone, Copy)]
pub struct Terms {
    /// What a move carries, bytes a second.
    pub bytes_per_sec: f64,
    /// The age before which the balancer moves nobody, ms.
    pub min_age_ms: u64,
    /// More threads want to run at home than it has CPUs.
    pub is_crowded: bool,
}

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
    /// Learns from the processes that had ended at the last look.
    pub fn find_batches(&mut self, terms: Terms, now: Instant) {
        let ended = || self.departed.values().map(|(process, _)| process);
        for run in ended().filter(|run| run.age_ms + LOOK_MS >= terms.min_age_ms) {
            if let Some(bytes) = self.shows_batch(run, terms)
                && let Some(job) = self.jobs.get_mut(&run.kept.job).filter(|job| is_free(&job.spec))
            {
                let until = now + PATIENCE + 2 * Duration::from_millis(run.age_ms);
                let known = job.batch.programs.entry(run.comm.clone()).or_insert(Program { until, bytes });
                (known.until, known.bytes) = (known.until.max(until), known.bytes.max(bytes));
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

    /// Judges a run that has ended, with those beside it. If they are a batch, returns the memory of the largest, bytes.
    fn shows_batch(&self, run: &Process, terms: Terms) -> Option<u64> {
        // A program is small at its start, and a forked worker as large as its parent.
        let origin = self.processes.get(&run.parent).filter(|parent| parent.comm == run.comm);
        let transfer_ms = origin.map_or(0.0, |parent| parent.rss_bytes as f64 / terms.bytes_per_sec * 1000.0);
        // A process that the last look has found first may be the run's successor. It has no demand yet.
        let ran_beside = |other: &&Process| {
            (other.kept.job, &other.comm) == (run.kept.job, &run.comm)
                && ![run.kept.pid, run.parent].contains(&other.kept.pid)
                && other.demand.value() > if other.state == 'R' { 0.0 } else { 0.5 }
        };
        let all = self.processes.values().chain(self.departed.values().map(|(process, _)| process));
        let runs: Vec<&Process> = all.filter(ran_beside).chain([run]).collect();
        let is_long = cpu_ms(run) >= SHORT_MS && was_worth_a_move(run, transfer_ms);
        // A short run that is away mostly ends before its calls are told.
        let counts = |one: &&Process| {
            (one.with.is_some() || one.home_calls.is_known()) && was_worth_a_move(one, transfer_ms)
        };
        let takes_short_ones = (terms.is_crowded || self.grows_to(run).is_some()) && self.has_stayed(run);
        // The shortest runs end first, so those that go on count too.
        let is_batch = runs.len() > 1 && (is_long || takes_short_ones && runs.iter().any(counts));
        runs.iter().map(|one| one.rss_bytes).max().filter(|_| is_batch)
    }

    /// Whether the nearest ancestor of a run that is old enough has stayed at home, although the balancer could have moved it.
    fn has_stayed(&self, run: &Process) -> bool {
        let parent = |one: &&Process| {
            self.processes.get(&one.parent).or(self.departed.get(&one.parent).map(|(parent, _)| parent))
        };
        let mut line =
            std::iter::successors(parent(&run), parent).take(self.processes.len() + self.departed.len());
        line.find(|one| one.age_ms + LOOK_MS >= STAYED_MS).is_some_and(|one| one.with.is_none())
    }

    /// The memory that earlier runs of a program of a batch have needed, bytes.
    pub fn grows_to(&self, process: &Process) -> Option<u64> {
        Some(self.jobs.get(&process.kept.job)?.batch.programs.get(&process.comm)?.bytes)
    }

    /// Whether a process is a run of its job's batch. The parent of forked workers has their name, and is none.
    pub fn is_in_batch(&self, process: &Process) -> bool {
        self.grows_to(process).is_some()
            && self.processes.contains_key(&process.parent)
            && process.children.total_ms < SHORT_MS
    }
}

fn cpu_ms(run: &Process) -> u64 {
    run.total_cpu_ms.max(run.cpu_ms).max(run.away_ms)
}

/// The time of a run's calls home, as a part of its CPU time.
fn waits(run: &Process) -> f64 {
    loadsched::waits_for(run.home_calls.calls_per_cpu_sec(), run.home_calls.bytes_per_cpu_sec())
}

fn is_tied(run: &Process) -> bool {
    let suffers = run.with == Some(run.kept.pid) && run.home_calls.is_known() && waits(run) > SUFFERS;
    suffers || run.is_joined || run.retreats > 0 || run.cantmove.is_some()
}

fn was_worth_a_move(run: &Process, transfer_ms: f64) -> bool {
    RUN_MS.contains(&cpu_ms(run))
        && !is_tied(run)
        && waits(run) + transfer_ms / cpu_ms(run) as f64 <= MOST_LOST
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

    const TERMS: Terms = Terms { bytes_per_sec: 1e8, min_age_ms: 2000, is_crowded: false };

    fn look(jobs: &mut Jobs, children: &[i32], now: Instant) {
        let stat =
            |pid, parent| (pid, Stat { pid, parent, state: 'R', comm: "perl".into(), ..Stat::default() });
        jobs.scanned("n1", &children.iter().map(|&pid| stat(pid, 10)).chain([stat(10, 1)]).collect(), now);
        jobs.find_batches(TERMS, now);
    }

    /// A job whose `children` have computed for two seconds, after the first of them has been followed by number 20.
    fn after(spec: JobSpec, children: &[i32], change: fn(&mut Process)) -> Jobs {
        let (mut jobs, now) = (Jobs::default(), Instant::now());
        jobs.register("n1", &Stat { pid: 10, ..Stat::default() }, 0, spec);
        look(&mut jobs, children, now);
        for process in jobs.processes.values_mut() {
            process.demand.see(1.0, 60.0);
            (process.total_cpu_ms, process.age_ms) = (2000, 4000);
            process.home_calls.away(now, 100, 0, 0);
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
    fn short_programs_are_a_batch_if_their_family_has_stayed_on_a_crowded_home() {
        let crowded = |change| {
            let mut jobs = after(JobSpec::default(), &[11, 12], change);
            jobs.find_batches(Terms { is_crowded: true, ..TERMS }, Instant::now());
            batch(&jobs)
        };
        assert_eq!(crowded(|run| run.total_cpu_ms = 300), [12, 20]);
        assert_eq!(crowded(|run| run.total_cpu_ms = if run.kept.pid == 11 { 50 } else { 300 }), [12, 20]);
        assert_eq!(
            crowded(|run| (run.total_cpu_ms, run.home_calls) = (300, Default::default())),
            [0; 0],
            "calls unknown"
        );
        assert_eq!(crowded(|run| run.total_cpu_ms = 100), [0; 0]);
        assert_eq!(crowded(|run| (run.total_cpu_ms, run.age_ms) = (300, 1500)), [0; 0], "it may still leave");
        assert_eq!(crowded(|run| (run.total_cpu_ms, run.with) = (300, Some(10))), [0; 0], "it has left");
    }

    #[test]
    fn a_run_that_mostly_waits_for_home_ends_its_batch() {
        let mut jobs = after(JobSpec::default(), &[11, 12], |_| ());
        let run = jobs.processes.get_mut(&20).expect("a run");
        run.with = Some(20);
        run.home_calls.away(Instant::now(), 100, 5000, 0);
        look(&mut jobs, &[12, 20], Instant::now());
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
