//! Finds the *batch* of a job: programs that it runs side by side, again and again, for up to some seconds each.
//!
//! The balancer would find each run when half of it is over, and the family as a whole has only one node. So the next runs
//! are placed at their start, as with `mosrun --spread`. So are programs that run one after the other in a script that needs its home.

mod run;

use self::run::Run;
use super::{Jobs, LOOK_MS, Process};
use api::JobSpec;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A move costs a run of less CPU time more than a tenth, ms. So such runs are no reason for a family to be on a busy home.
const SHORT_MS: u64 = 750;
/// The age by which the balancer has sent a family away from a busy home, ms.
const STAYED_MS: u64 = 3000;
/// A program is forgotten if no run ends within this time and twice the life of the last one.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a program is kept out after one of its runs could not leave by itself. Its family may be able to.
const BARRED: Duration = Duration::from_mins(1);
/// The most ends that are judged at one look. Each is compared with all other processes.
const MOST_JUDGED: usize = 64;

/// The circumstances of a look.
#[derive(Debug, Clone, Copy)]
pub struct Terms<'a> {
    /// The transfer rate of a move, bytes a second.
    pub bytes_per_sec: f64,
    /// The age before which the balancer moves no process, ms.
    pub min_age_ms: u64,
    /// More threads want to run at home than it has CPUs.
    pub is_crowded: bool,
    /// Home has a CPU to spare.
    pub has_room: bool,
    /// The parents that the balancer leaves alone for now, as they or their like could not be moved.
    pub refused: &'a [i32],
}

/// The processes that count as runs of one program.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Named(String),
    /// The children of this process, each with all that it starts: scripts of short programs, or tests of many names.
    ChildrenOf(i32),
}

/// The programs of a job's batch.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    programs: BTreeMap<Kind, Program>,
    /// Programs that are kept out, and until when.
    barred: BTreeMap<Kind, Instant>,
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

    /// The processes whose children are placed with all that they start.
    pub fn parents(&self) -> impl Iterator<Item = i32> {
        self.programs
            .keys()
            .filter_map(|kind| if let Kind::ChildrenOf(parent) = kind { Some(*parent) } else { None })
    }

    fn forget(&mut self, now: Instant) {
        let Batch { programs, barred } = self;
        barred.retain(|_, until| *until > now);
        programs.retain(|kind, program| program.until > now && !barred.contains_key(kind));
        // A single program moves for less than the shell that has started it.
        let is_named = |kind: &Kind| matches!(kind, Kind::Named(_));
        if programs.keys().any(is_named) {
            programs.retain(|kind, _| is_named(kind));
        }
    }
}

/// Learns from the processes that had ended at the last look.
pub fn find(jobs: &mut Jobs, terms: Terms<'_>, now: Instant) {
    let ended = jobs.departed.values().map(|(process, _)| process);
    // Ages are those of the look before this one.
    for run in ended.filter(|run| run.age_ms + LOOK_MS >= terms.min_age_ms).take(MOST_JUDGED) {
        let named =
            shows_program(jobs, run, terms, now).map(|bytes| (Kind::Named(run.program.name().into()), bytes));
        if let Some((kind, bytes)) =
            named.or_else(|| Some((Kind::ChildrenOf(run.parent), shows_children(jobs, run, terms)?)))
            && let Some(job) = jobs.jobs.get_mut(&run.kept.job).filter(|job| is_free(&job.spec))
        {
            let until = now + PATIENCE + 2 * Duration::from_millis(run.age_ms);
            let known = job.batch.programs.entry(kind).or_insert(Program { until, bytes });
            (known.until, known.bytes) = (known.until.max(until), known.bytes.max(bytes));
        }
    }
    let tied = lately(jobs)
        .filter(|run| run::is_tied(run))
        .filter_map(|run| Some((run.kept.job, kind_of(jobs, run)?.0)));
    for (job, kind) in tied.collect::<Vec<_>>() {
        jobs.jobs.entry(job).and_modify(|job| _ = job.batch.barred.insert(kind, now + BARRED));
    }
    jobs.jobs.values_mut().for_each(|job| job.batch.forget(now));
}

/// The processes that live, or did until the last look.
fn lately(jobs: &Jobs) -> impl Iterator<Item = &Process> {
    jobs.processes.values().chain(jobs.departed.values().map(|(process, _)| process))
}

/// Judges a process that has ended, with those of its name. If they are a batch, returns the memory of the largest, bytes.
fn shows_program(jobs: &Jobs, ended: &Process, terms: Terms<'_>, now: Instant) -> Option<u64> {
    // The time that a script has used away includes that of its programs.
    let is_script = |one: &Process| {
        (one.place.root().is_some() || one.cpu.away_ms() > 0 || one.kept.migrations > 0)
            && (matches!(kind_of(jobs, one), Some((Kind::ChildrenOf(_), _))) || one.program.was_parent())
    };
    if is_script(ended) {
        return None;
    }
    let is_beside = |other: &&Process| {
        (other.kept.job, other.program.name()) == (ended.kept.job, ended.program.name())
            && ![ended.kept.pid, ended.parent].contains(&other.kept.pid)
            && !is_script(other)
    };
    let others = lately(jobs).filter(is_beside).map(Run::of).collect();
    let run = Run::of(ended);
    let is_long = run.cpu_ms >= SHORT_MS && run.was_worth_a_move(transfer_ms(jobs, ended, terms));
    let is_alone_enough = is_kept_at_home(jobs, ended, terms, now) && takes_short_ones(jobs, ended, terms);
    judge(jobs, ended, (run, others), (is_long, is_alone_enough), terms)
}

/// Whether a run cannot leave with its family: an ancestor has been refused, or has come home for a call, as for each `ps` of a script.
///
/// That ends with the ancestor's stay, as a script that has needed its home once gains more by leaving whole.
fn is_kept_at_home(jobs: &Jobs, run: &Process, terms: Terms<'_>, now: Instant) -> bool {
    let has_retreated = |one: &Process| one.holds.retreats() > 0 && one.holds.stay_until() > Some(now);
    let mut at_home = jobs.line_of(run).skip(1).filter(|one| one.place.root().is_none());
    at_home.any(|one| has_retreated(one) || terms.refused.contains(&one.kept.pid))
}

/// Like [`shows_program`], for the children of the process' parent with their descendants.
fn shows_children(jobs: &Jobs, ended: &Process, terms: Terms<'_>) -> Option<u64> {
    jobs.processes.get(&ended.parent).filter(|_| takes_short_ones(jobs, ended, terms))?;
    let mut branches: BTreeMap<i32, Run> = BTreeMap::new();
    for process in lately(jobs).filter(|one| one.kept.job == ended.kept.job) {
        if let Some(child) = jobs.line_of(process).find(|one| one.parent == ended.parent) {
            branches.entry(child.kept.pid).or_default().add(process);
        }
    }
    // A make of a folder would keep all of its compiles on one node.
    branches.values().all(Run::is_serial).then_some(())?;
    let run = branches.remove(&ended.kept.pid)?;
    judge(jobs, ended, (run, branches.into_values().collect()), (false, false), terms)
}

/// The memory of the largest among the run that has ended and the others, if they are a batch.
fn judge(
    jobs: &Jobs,
    ended: &Process,
    (run, mut runs): (Run, Vec<Run>),
    (is_long, is_alone_enough): (bool, bool),
    terms: Terms<'_>,
) -> Option<u64> {
    runs.retain(|other| other.was_busy);
    runs.push(run);
    // The shortest runs end first, so those that go on count too.
    let counts = |run: &Run| run.is_known() && run.was_worth_a_move(transfer_ms(jobs, ended, terms));
    let is_batch = (runs.len() > 1 || is_alone_enough)
        && (is_long || takes_short_ones(jobs, ended, terms) && runs.iter().any(counts));
    runs.iter().map(|run| run.bytes).max().filter(|_| is_batch)
}

/// The time for the memory of a new run, ms. A program is small at its start, and a forked worker as large as its parent.
fn transfer_ms(jobs: &Jobs, run: &Process, terms: Terms<'_>) -> f64 {
    let origin = jobs.processes.get(&run.parent).filter(|parent| parent.program.name() == run.program.name());
    origin.map_or(0.0, |parent| parent.memory.rss_bytes() as f64 / terms.bytes_per_sec * 1000.0)
}

/// Whether home is the place for the ancestors of a run: they have stayed although the balancer could have moved them, or
/// they would find room there.
fn takes_short_ones(jobs: &Jobs, run: &Process, terms: Terms<'_>) -> bool {
    let old = jobs.line_of(run).skip(1).find(|one| one.age_ms + LOOK_MS >= STAYED_MS);
    let has_batch = jobs.jobs.get(&run.kept.job).is_some_and(|job| !job.batch.is_empty());
    old.is_some_and(
        |one| if one.place.root().is_some() { terms.has_room } else { terms.is_crowded || has_batch },
    )
}

/// The program of its job's batch of which a process is a run.
fn kind_of<'a>(jobs: &'a Jobs, process: &Process) -> Option<(Kind, &'a Program)> {
    let job = jobs.jobs.get(&process.kept.job).filter(|job| !job.batch.is_empty())?;
    // The parent of forked workers has their name. With `--spread`, programs of all names are placed alike.
    let is_worker =
        process.children.total_ms < SHORT_MS && jobs.line_of(process).nth(1).is_some() && !job.spec.spread;
    let named = is_worker.then(|| Kind::Named(process.program.name().into()));
    named
        .into_iter()
        .chain([Kind::ChildrenOf(process.parent)])
        .find_map(|kind| job.batch.programs.get(&kind).map(|program| (kind, program)))
}

/// The memory that earlier runs of a program of a batch have needed, bytes.
pub fn grows_to(jobs: &Jobs, process: &Process) -> Option<u64> {
    Some(kind_of(jobs, process)?.1.bytes)
}

/// Whether a process is a run of its job's batch.
pub fn has(jobs: &Jobs, process: &Process) -> bool {
    kind_of(jobs, process).is_some()
}

/// Whether the user leaves it to the balancer how a job moves.
fn is_free(spec: &JobSpec) -> bool {
    let is_held = spec.home || spec.locked || spec.io_bound;
    !is_held && spec.checkpoints.is_none() && spec.max_downtime_ms.is_none()
}

#[cfg(test)]
mod tests;
