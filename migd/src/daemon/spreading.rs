//! Places every program of a job that was started with `mosrun --spread`, shortly after its start.
//!
//! The balancer looks once a second, which is too seldom for a compile. Here, new processes are looked at every few
//! milliseconds. One that has children waits for them, and stays. One that has computed for a moment is placed like a
//! new job. Most programs end before that. The earlier runs of a program tell how long the moment is ([`Runs`]).

mod census;
mod glances;
mod runs;
pub mod vacancies;

use self::census::{Census, Counts};
use self::runs::{Program, Runs};
use super::moves::{self, Cause, Wish};
use super::processes::Stat;
use super::state::State;
use super::{Daemon, policy, processes};
use api::move_options::Manner;
use linux::proc::status::Status;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often new processes are looked at, and how often after a birth if some are to be placed at their start: the
/// shell of a recipe begins before the compiler.
const EVERY: Duration = Duration::from_millis(20);
const EAGERLY: Duration = Duration::from_millis(4);

/// How long a program that was placed counts as one busy thread.
const UNMEASURED: Duration = Duration::from_secs(2);

/// A process that has no children.
struct Seen {
    start_time: u64,
    program: Program,
    cpu_ms: u64,
    placed: Option<Instant>,
}

/// The processes that are looked at, by their PIDs, and the runs that have ended.
#[derive(Default)]
struct Spreader {
    seen: HashMap<i32, Seen>,
    runs: Runs,
}

impl Spreader {
    /// Takes in the processes that run here. Returns those that are to be placed now. `ended`: the CPU time that a
    /// process which is not among them has used away, if it has ended.
    fn look<'a>(
        &mut self,
        found: &'a BTreeMap<i32, Stat>,
        program_of: impl Fn(i32) -> Option<Program>,
        ended: impl Fn(i32) -> Option<u64>,
    ) -> Vec<&'a Stat> {
        self.seen.retain(|&pid, seen| {
            let away_ms = match found.get(&pid) {
                Some(stat) => (stat.start_time != seen.start_time).then_some(0),
                None => ended(pid),
            };
            away_ms.inspect(|away_ms| self.runs.ended(seen.program.clone(), seen.cpu_ms + away_ms)).is_none()
        });
        let parents: HashSet<i32> = found.values().map(|stat| stat.parent).collect();
        let mut ready = Vec::new();
        for stat in found.values() {
            let rests = stat.state == 'S' && !parents.contains(&stat.pid);
            if let Some(seen) = self
                .seen
                .get_mut(&stat.pid)
                .filter(|seen| seen.placed.is_some() || rests && seen.cpu_ms == stat.cpu_ms)
            {
                seen.cpu_ms = stat.cpu_ms;
                continue;
            }
            // The time of a parent says nothing about the work of its program.
            let Some(program) = (!parents.contains(&stat.pid)).then(|| program_of(stat.pid)).flatten() else {
                self.seen.remove(&stat.pid);
                continue;
            };
            let is_ready = stat.state == 'R' && stat.cpu_ms >= self.runs.places_after_ms(&program);
            self.seen.insert(
                stat.pid,
                Seen { start_time: stat.start_time, program, cpu_ms: stat.cpu_ms, placed: None },
            );
            ready.extend(is_ready.then_some(stat));
        }
        ready
    }

    fn has_placed(&mut self, pid: i32) {
        self.seen.entry(pid).and_modify(|seen| seen.placed = Some(Instant::now()));
    }

    /// Counts the programs that were placed, each where it is or where it goes.
    fn count(&self, state: &State) -> Counts {
        let mut counts = Counts::new();
        for (pid, seen) in &self.seen {
            let (Some(placed), Some(process)) = (seen.placed, state.jobs.processes.get(pid)) else {
                continue;
            };
            let flight = process.moving.and_then(|id| state.migrations.get(&id));
            let node = flight.map_or(&process.node, |flight| &flight.info.to);
            *counts.entry(node.clone()).or_default() +=
                if placed.elapsed() < UNMEASURED { 1.0 } else { process.demand.value() };
        }
        counts
    }
}

/// Places the programs of such jobs until there is none any more. Nothing happens if that is done already.
pub fn begin(daemon: &Arc<Daemon>) {
    if daemon.is_spreading.swap(true, Ordering::AcqRel) {
        return;
    }
    let daemon = Arc::clone(daemon);
    tokio::spawn(async move {
        let (mut spreader, mut glances) = (Spreader::default(), glances::Glances::default());
        let mut census = Census::default();
        while has_such_jobs(&daemon) {
            let is_eager = glances.has_news(Instant::now()) && spreader.runs.has_long_ones();
            tokio::time::sleep(if is_eager { EAGERLY } else { EVERY }).await;
            let jobs = processes_here(&daemon);
            let read = |pid| processes::read(pid, daemon.units).filter(|stat| !stat.has_ended());
            let may_go = |pid| spreader.seen.get(&pid).is_some_and(|seen| seen.placed.is_none());
            glances.renew(&jobs, Instant::now(), may_go, read);
            let program_of = |pid| Some((*jobs.get(&pid)?, linux::proc::link(pid, "exe").ok()?));
            let away_ms = |pid| daemon.lock().jobs.processes.get(&pid).map_or(0, |process| process.away_ms);
            let ended = |pid| linux::wait::kill(pid, 0).is_err().then(|| away_ms(pid));
            let ready = spreader.look(&glances.found, program_of, ended);
            census.see(&spreader.count(&daemon.lock()), Instant::now());
            for stat in ready {
                place(&daemon, stat, &census);
                spreader.has_placed(stat.pid);
                census.see(&spreader.count(&daemon.lock()), Instant::now());
            }
        }
        daemon.is_spreading.store(false, Ordering::Release);
        // A job may have come since the last look.
        if has_such_jobs(&daemon) {
            begin(&daemon);
        }
    });
}

fn has_such_jobs(daemon: &Daemon) -> bool {
    daemon.lock().jobs.jobs.values().any(|job| job.spec.spread)
}

/// The job of a process, if it is to be spread.
fn spread_job(state: &State, pid: i32) -> Option<u64> {
    let job = state.jobs.processes.get(&pid)?.kept.job;
    state.jobs.jobs.get(&job)?.spec.spread.then_some(job)
}

/// The processes of such jobs that run here, those included that no look at all of `/proc` has shown yet, each with its
/// job.
fn processes_here(daemon: &Daemon) -> BTreeMap<i32, u64> {
    let state = daemon.lock();
    let is_here = |pid: &i32| {
        let process = state.jobs.processes.get(pid);
        process.is_none_or(|process| process.node == state.own.name && !process.starting)
    };
    let all = state.jobs.processes.keys().map(|&pid| (pid, pid)).chain(daemon.newborns(&state));
    all.filter(|(pid, _)| is_here(pid))
        .filter_map(|(pid, kin)| Some((pid, spread_job(&state, kin)?)))
        .collect()
}

fn place(daemon: &Arc<Daemon>, stat: &Stat, census: &Census) {
    // A deputy's child is no program: it is about to become a witness, or another deputy.
    if Status::read(stat.pid).ok().and_then(|status| status.decimal("TracerPid")) != Some(0) {
        return;
    }
    daemon.remember(stat.pid);
    let to = {
        let mut state = daemon.lock();
        let Some(process) = state.jobs.processes.get_mut(&stat.pid) else { return };
        if process.kept.locked || process.moving.is_some() {
            return;
        }
        // The balancer must find this one counted where it is, or where it goes.
        process.wants(1.0, Instant::now());
        policy::best_for_program(&state, stat.pid, |cluster| census.correct(cluster, Instant::now()))
    };
    let Some(to) = to else { return };
    let wish = Wish {
        pid: stat.pid,
        to,
        cause: Cause::Placement,
        dry_run: false,
        // All goes at once: a compiler changes its memory faster than it could be followed, and others use its CPU
        // meanwhile.
        manner: Manner { stop: true, keep_ms: 0, ..Manner::default() },
        limit: moves::MOVE_LIMIT,
    };
    // Whoever cannot be moved, or has ended, needs nothing more. The balancer looks at it again.
    let _ = moves::begin(daemon, wish);
}

#[cfg(test)]
mod tests {
    use super::runs::SHOWS_MS;
    use super::*;

    fn stat(pid: i32, parent: i32, state: char, cpu_ms: u64) -> Stat {
        Stat { pid, parent, state, cpu_ms, ..Stat::default() }
    }

    /// The processes that are placed. All run one program, and none goes on elsewhere.
    fn placed(spreader: &mut Spreader, all: Vec<Stat>) -> Vec<i32> {
        let found = all.into_iter().map(|stat| (stat.pid, stat)).collect();
        let ready = spreader.look(&found, |_| Some((1, Vec::new())), |_| Some(0));
        ready.iter().map(|stat| stat.pid).inspect(|&pid| spreader.has_placed(pid)).collect()
    }

    #[test]
    fn who_computes_without_children_is_placed_once() {
        let all = || {
            vec![
                stat(10, 1, 'S', 5000),
                stat(11, 10, 'R', 400),
                stat(12, 11, 'R', SHOWS_MS),
                stat(13, 10, 'R', SHOWS_MS - 1),
                stat(14, 10, 'S', 90),
            ]
        };
        let mut spreader = Spreader::default();
        assert_eq!(placed(&mut spreader, all()), [12]);
        assert_eq!(placed(&mut spreader, all()), [0; 0]);
    }

    #[test]
    fn a_program_that_has_run_for_long_is_placed_at_its_start() {
        let mut spreader = Spreader::default();
        assert_eq!(placed(&mut spreader, (20..23).map(|pid| stat(pid, 1, 'R', 900)).collect()).len(), 3);
        assert_eq!(placed(&mut spreader, vec![stat(30, 1, 'R', 0)]), [30]);
    }
}
