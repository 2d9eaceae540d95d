//! Places every program of a job that was started with `mosrun --spread`, shortly after its start. Of other jobs,
//! only the programs of a batch are placed ([`crate::jobs::batch`]).
//!
//! The balancer looks once a second, which is too seldom for a compile. Here, new processes are looked at every few
//! milliseconds. One that has children waits for them, and stays. One that has computed for a moment is placed like a
//! new job. Most programs end before that. The earlier runs of a program tell how long the moment is ([`runs`]).

mod census;
mod programs;
mod readings;
mod runs;
pub mod series;

use self::census::{Census, Counts};
use self::programs::Programs;
use self::readings::Readings;
use super::choices::best_for_program;
use crate::jobs::{Process, batch};
use crate::moves::{self, Cause, Wish};
use crate::node::processes::{self, Stat};
use crate::{Daemon, State};
use api::move_options::Manner;
use linux::proc::status::Status;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often new processes are looked at, and how often after a birth if some are to be placed at their start: the
/// shell of a recipe begins before the compiler.
const EVERY: Duration = Duration::from_millis(20);
const EAGERLY: Duration = Duration::from_millis(4);
/// How often placed programs are looked at for their children.
const FETCH_EVERY: Duration = Duration::from_millis(200);
/// How long a program that was placed counts as one busy thread.
const UNMEASURED: Duration = Duration::from_secs(2);
/// How long the balancer leaves a program alone that was placed, and a parent that was brought home.
const SETTLES: Duration = Duration::from_secs(5);
const PARENT_SETTLES: Duration = Duration::from_mins(1);
/// Memory from which on a program runs while it is moved, bytes. A smaller one goes at once: a compiler changes its memory faster
/// than it could be followed, and others use its CPU meanwhile.
const LARGE: u64 = 256 << 20;
/// The part of a CPU from which on a process counts as busy, per cent.
const BUSY_PCT: f64 = 5.0;

/// Places the programs of such jobs until there is none any more. Nothing happens if that is done already.
pub fn begin(daemon: &Arc<Daemon>) {
    if !has_such_jobs(daemon) || std::mem::replace(&mut daemon.lock().policy.is_spreading, true) {
        return;
    }
    let daemon = Arc::clone(daemon);
    tokio::spawn(async move {
        let mut spreader = Spreader::default();
        while has_such_jobs(&daemon) {
            let Spreader { readings, programs, .. } = &spreader;
            let is_eager = readings.has_news(Instant::now(), |pid| programs.is_placed(pid))
                && programs.runs.has_long_ones();
            tokio::time::sleep(if is_eager { EAGERLY } else { EVERY }).await;
            spreader.place_new(&daemon);
            spreader.fetch_parents(&daemon);
        }
        daemon.lock().policy.is_spreading = false;
        // A job may have come since the last look.
        begin(&daemon);
    });
}

#[derive(Default)]
struct Spreader {
    readings: Readings,
    programs: Programs,
    census: Census,
    /// When parents were last looked for.
    fetched: Option<Instant>,
}

impl Spreader {
    fn place_new(&mut self, daemon: &Arc<Daemon>) {
        let Spreader { readings, programs, census, .. } = self;
        let jobs = processes_here(daemon);
        let read = |pid| processes::read(pid, daemon.units).filter(|stat| !stat.has_ended());
        readings.renew(&jobs, Instant::now(), |pid| programs.may_go_soon(pid), read);
        let file_of = |pid| Some((*jobs.get(&pid)?, linux::proc::link(pid, "exe").ok()?));
        let away_ms = |pid| daemon.lock().jobs.get(pid).map_or(0, |process| process.cpu.away_ms());
        let ended = |pid| linux::wait::kill(pid, 0).is_err().then(|| away_ms(pid));
        let mut ready = programs.look(&readings.found, file_of, ended);
        let parents = parents_of_batches(&daemon.lock());
        ready.extend(programs.scripts(&readings.found, &parents));
        // A program that has come home had a reason for it.
        let has_stayed = |pid| daemon.lock().jobs.get(pid).is_none_or(|it| it.kept.migrations == 0);
        let stayer = ready.is_empty().then(|| programs.take_stayer(&readings.found, has_stayed)).flatten();
        let take_census = |census: &mut Census, programs: &Programs| {
            let passing =
                readings.found.values().filter(|stat| stat.state == 'R' && !programs.is_placed(stat.pid));
            let passing = [(daemon.config.name.clone(), passing.count() as f64)].into();
            census.see(&count(programs, &daemon.lock()), &passing, Instant::now());
        };
        take_census(census, programs);
        for stat in ready.into_iter().chain(stayer) {
            let leaves = place(daemon, stat, &readings.found, census, stayer.is_none());
            programs.has_placed(stat, leaves);
            take_census(census, programs);
        }
    }

    /// Brings programs home that have left before they began to start others, such as a `make` with a long Makefile. Only
    /// at home can their children be spread.
    fn fetch_parents(&mut self, daemon: &Arc<Daemon>) {
        if self.fetched.is_some_and(|at| at.elapsed() < FETCH_EVERY) {
            return;
        }
        self.fetched = Some(Instant::now());
        let crowding: Vec<i32> = {
            let state = daemon.lock();
            let sent = state
                .jobs
                .all()
                .filter(|process| process.place.is_sent() && is_asked_for(&state, process))
                .map(|process| process.kept.pid);
            self.programs
                .placed()
                .map(|(pid, _)| pid)
                .chain(sent)
                .filter(|&pid| crowds_its_host(&state, pid))
                .collect()
        };
        for pid in crowding {
            if begin_move(daemon, pid, daemon.config.name.clone(), Manner::default()) {
                self.programs.take_back(pid);
                keep_from_balancer(&mut daemon.lock(), pid, PARENT_SETTLES);
            }
        }
    }
}

/// Whether a program that is away has more busy processes than its host has CPUs, and may be brought home.
fn crowds_its_host(state: &State, pid: i32) -> bool {
    let is_free = |root: &&Process| root.place.root() == Some(pid) && !root.kept.locked;
    let Some(root) = state.jobs.get(pid).filter(is_free) else { return false };
    let family = state.jobs.all().filter(|process| process.place.root() == Some(pid));
    // The first thread of a busy process may sleep.
    let busy: u32 =
        family.map(|process| process.demand.runnable().max((process.cpu.pct() > BUSY_PCT).into())).sum();
    // A parent runs beside its child, and the scripts that the balancer sends have pipelines.
    let more = f64::from(busy) - if root.place.is_sent() { 4.0 } else { 1.0 };
    more > 1.0 && state.nodes().iter().any(|node| node.name == root.place.node() && more > node.cpus)
}

/// Counts the programs that were placed, each where it is or where it goes.
fn count(programs: &Programs, state: &State) -> Counts {
    let (mut counts, parents) = (Counts::new(), parents_of_batches(state));
    for (pid, placed) in programs.placed() {
        let Some(process) = state.jobs.get(pid) else { continue };
        let node = state.node_of(process);
        let is_script = |process: &Process| parents.contains(&process.parent());
        // A script stands for its programs, most of which end between two looks.
        if state.jobs.line_of(process).skip(1).any(is_script) {
            continue;
        }
        *counts.entry(node.into()).or_default() +=
            if placed.elapsed() < UNMEASURED || is_script(process) { 1.0 } else { process.demand.value() };
    }
    counts
}

/// The processes whose children are placed with all that they start.
fn parents_of_batches(state: &State) -> Vec<i32> {
    state.jobs.all_jobs().filter(|_| state.places_batches()).flat_map(|job| job.batch.parents()).collect()
}

fn has_such_jobs(daemon: &Daemon) -> bool {
    let state = daemon.lock();
    state.jobs.all_jobs().any(|job| state.is_spread(job))
}

/// Whether the job of a process was started with `--spread`.
fn is_asked_for(state: &State, process: &Process) -> bool {
    state.jobs.job(process.kept.job).is_some_and(|job| job.spec.spread)
}

/// The processes of such jobs that run here, those included that no look at all of `/proc` has shown yet, each with its
/// job.
fn processes_here(daemon: &Daemon) -> BTreeMap<i32, u64> {
    let state = daemon.lock();
    let is_here = |pid: &i32| {
        let process = state.jobs.get(*pid);
        process.is_none_or(|process| process.place.node() == state.own.name && !process.is_starting())
    };
    let all =
        state.jobs.all().map(|one| (one.kept.pid, one.kept.pid)).chain(daemon.lineage.newborns(&state.jobs));
    all.filter(|(pid, _)| is_here(pid))
        .filter_map(|(pid, ancestor)| Some((pid, state.spread_job(ancestor)?)))
        .collect()
}

fn may_place(state: &State, process: &Process) -> bool {
    // A run that has grown, or has been moved, is the balancer's, which weighs its memory and its calls.
    let is_fresh = || {
        process.kept.migrations == 0
            && process.holds.stay_until().is_none()
            && is_small(state, process.kept.pid)
    };
    let is_meant = is_asked_for(state, process) || batch::has(&state.jobs, process) && is_fresh();
    let is_free =
        |one: &Process| !one.kept.locked && one.place.moving().is_none() && one.place.root().is_none();
    is_meant && state.jobs.family(process.kept.pid).iter().filter_map(|pid| state.jobs.get(*pid)).all(is_free)
}

/// Whether a process and its descendants may stand still for the whole move.
fn is_small(state: &State, pid: i32) -> bool {
    state.jobs.move_load(pid).is_none_or(|load| load.apart_bytes < LARGE)
}

/// Takes in a program and its ancestors among `found`. The last look at all of `/proc` may have come before their births, or
/// before its exec.
fn catch_up(daemon: &Daemon, stat: &Stat, found: &BTreeMap<i32, Stat>) {
    let line = processes::line_of(stat, found);
    let mut new = Vec::new();
    {
        let jobs = &mut daemon.lock().jobs;
        for one in line.collect::<Vec<_>>().into_iter().rev() {
            new.extend(jobs.adopt(one, one.parent).then_some(one.pid));
        }
        let has_executed = jobs.get_mut(stat.pid).is_some_and(|process| process.program.rename(&stat.comm));
        new.extend(has_executed.then_some(stat.pid));
    }
    for pid in new {
        let (command, owner) = (processes::command_line(pid), processes::owner(pid));
        daemon.lock().jobs.looked(pid, command, owner);
    }
}

/// Gives a program its node. Returns whether it leaves.
fn place(
    daemon: &Arc<Daemon>,
    stat: &Stat,
    found: &BTreeMap<i32, Stat>,
    census: &Census,
    is_new: bool,
) -> bool {
    // A deputy's child is no program: it is about to become a witness, or another deputy.
    if Status::read(stat.pid).ok().and_then(|status| status.decimal("TracerPid")) != Some(0) {
        return false;
    }
    catch_up(daemon, stat, found);
    let to = {
        let mut state = daemon.lock();
        if !state.jobs.get(stat.pid).is_some_and(|process| may_place(&state, process)) {
            return false;
        }
        let Some(process) = state.jobs.get_mut(stat.pid) else { return false };
        // The balancer must find this one counted where it is, or where it goes.
        process.demand.wants(1.0, Instant::now());
        let to = best_for_program(&state, stat.pid, |cluster| census.correct(cluster, Instant::now()));
        if is_new || to.is_some() {
            keep_from_balancer(&mut state, stat.pid, SETTLES);
        }
        to
    };
    let Some(to) = to else { return false };
    let stop = stat.rss_bytes < LARGE && is_small(&daemon.lock(), stat.pid);
    // A program that cannot be moved now is looked at again.
    begin_move(daemon, stat.pid, to, Manner { stop, ..Manner::default() })
}

/// Has the balancer leave a process and its ancestors where they are, for a time.
fn keep_from_balancer(state: &mut State, pid: i32, time: Duration) {
    for pid in std::iter::successors(Some(pid), |&pid| machine::process::parent(pid)) {
        if let Some(process) = state.jobs.get_mut(pid) {
            process.holds.spread_for(time);
        }
    }
}

fn begin_move(daemon: &Arc<Daemon>, pid: i32, to: String, manner: Manner) -> bool {
    let wish = Wish::new(pid, to, Cause::Placement, moves::limit_for(daemon, pid));
    moves::begin(daemon, Wish { manner, ..wish }).is_ok()
}
