//! Places every program of a job that was started with `mosrun --spread`, shortly after its start. Of other jobs,
//! only the programs of a batch are placed (`jobs/batch.rs`).
//!
//! The balancer looks once a second, which is too seldom for a compile. Here, new processes are looked at every few
//! milliseconds. One that has children waits for them, and stays. One that has computed for a moment is placed like a
//! new job. Most programs end before that. The earlier runs of a program tell how long the moment is ([`runs`]).

mod census;
mod glances;
mod programs;
mod runs;
pub mod series;
pub mod vacancies;

use self::census::{Census, Counts};
use self::glances::Glances;
use self::programs::Programs;
use super::jobs::{Job, Process};
use super::moves::{self, Cause, Wish};
use super::processes::Stat;
use super::state::State;
use super::{Daemon, policy, processes};
use api::move_options::Manner;
use linux::proc::status::Status;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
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
const PARENT_SETTLES: Duration = Duration::from_secs(60);
/// Memory from which on a program runs while it is moved, bytes. A smaller one goes at once: a compiler changes its memory faster
/// than it could be followed, and others use its CPU meanwhile.
const LARGE: u64 = 256 << 20;
/// The part of a CPU from which on a process counts as busy, per cent.
const BUSY_PCT: f64 = 5.0;

/// Places the programs of such jobs until there is none any more. Nothing happens if that is done already.
pub fn begin(daemon: &Arc<Daemon>) {
    if !has_such_jobs(daemon) || daemon.is_spreading.swap(true, Ordering::AcqRel) {
        return;
    }
    let daemon = Arc::clone(daemon);
    tokio::spawn(async move {
        let mut spreader = Spreader::default();
        while has_such_jobs(&daemon) {
            let Spreader { glances, programs, .. } = &spreader;
            let is_eager = glances.has_news(Instant::now(), |pid| programs.is_placed(pid))
                && programs.runs.has_long_ones();
            tokio::time::sleep(if is_eager { EAGERLY } else { EVERY }).await;
            spreader.place_new(&daemon);
            spreader.fetch_parents(&daemon);
        }
        daemon.is_spreading.store(false, Ordering::Release);
        // A job may have come since the last look.
        begin(&daemon);
    });
}

#[derive(Default)]
struct Spreader {
    glances: Glances,
    programs: Programs,
    census: Census,
    /// When parents were last looked for.
    fetched: Option<Instant>,
}

impl Spreader {
    fn place_new(&mut self, daemon: &Arc<Daemon>) {
        let Spreader { glances, programs, census, .. } = self;
        let jobs = processes_here(daemon);
        let read = |pid| processes::read(pid, daemon.units).filter(|stat| !stat.has_ended());
        glances.renew(&jobs, Instant::now(), |pid| programs.may_go_soon(pid), read);
        let file_of = |pid| Some((*jobs.get(&pid)?, linux::proc::link(pid, "exe").ok()?));
        let away_ms = |pid| daemon.lock().jobs.processes.get(&pid).map_or(0, |process| process.away_ms);
        let ended = |pid| linux::wait::kill(pid, 0).is_err().then(|| away_ms(pid));
        let mut ready = programs.look(&glances.found, file_of, ended);
        let parents = parents_of_batches(&daemon.lock());
        ready.extend(programs.scripts(&glances.found, &parents));
        // A program that has come home had a reason for it.
        let has_stayed =
            |pid| daemon.lock().jobs.processes.get(&pid).is_none_or(|it| it.kept.migrations == 0);
        let stayer = ready.is_empty().then(|| programs.take_stayer(&glances.found, has_stayed)).flatten();
        let take_census = |census: &mut Census, programs: &Programs| {
            let passing =
                glances.found.values().filter(|stat| stat.state == 'R' && !programs.is_placed(stat.pid));
            let passing = [(daemon.config.name.clone(), passing.count() as f64)].into();
            census.see(&count(programs, &daemon.lock()), &passing, Instant::now());
        };
        take_census(census, programs);
        for stat in ready.into_iter().chain(stayer) {
            let leaves = place(daemon, stat, &glances.found, census, stayer.is_none());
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
                .processes
                .values()
                .filter(|process| process.is_sent && is_asked_for(&state, process))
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
    let is_free = |root: &&Process| root.with == Some(pid) && !root.kept.locked;
    let Some(root) = state.jobs.processes.get(&pid).filter(is_free) else { return false };
    let family = state.jobs.processes.values().filter(|process| process.with == Some(pid));
    // The first thread of a busy process may sleep.
    let busy: u32 = family.map(|process| process.runnable.max((process.cpu_pct > BUSY_PCT).into())).sum();
    // A parent runs beside its child, and the scripts that the balancer sends have pipelines.
    let more = f64::from(busy) - if root.is_sent { 4.0 } else { 1.0 };
    more > 1.0 && state.nodes().iter().any(|node| node.name == root.node && more > node.cpus)
}

/// Counts the programs that were placed, each where it is or where it goes.
fn count(programs: &Programs, state: &State) -> Counts {
    let (mut counts, parents) = (Counts::new(), parents_of_batches(state));
    for (pid, placed) in programs.placed() {
        let Some(process) = state.jobs.processes.get(&pid) else { continue };
        let node = node_of(state, process);
        let is_script = |process: &Process| parents.contains(&process.parent);
        // A script stands for its programs, most of which end between two looks.
        if state.jobs.line_of(process).skip(1).any(is_script) {
            continue;
        }
        *counts.entry(node.clone()).or_default() +=
            if placed.elapsed() < UNMEASURED || is_script(process) { 1.0 } else { process.demand.value() };
    }
    counts
}

/// The node where a process is, or where it goes.
pub fn node_of<'a>(state: &'a State, process: &'a Process) -> &'a String {
    let flight = process.moving.and_then(|id| state.migrations.get(&id));
    flight.map_or(&process.node, |flight| &flight.info.to)
}

/// The processes whose children are placed with all that they start.
fn parents_of_batches(state: &State) -> Vec<i32> {
    state.jobs.jobs.values().filter(|_| places_batches(state)).flat_map(|job| job.batch.parents()).collect()
}

fn has_such_jobs(daemon: &Daemon) -> bool {
    let state = daemon.lock();
    state.jobs.jobs.values().any(|job| is_spread(&state, job))
}

/// Whether programs of a job are placed. What holds the balancer holds a batch too.
fn is_spread(state: &State, job: &Job) -> bool {
    job.spec.spread || !job.batch.is_empty() && places_batches(state)
}

/// Whether the programs of a batch may leave, and have a node to go to.
pub fn places_batches(state: &State) -> bool {
    !state.members.is_empty() && state.balance && !state.switches.stay && !state.switches.lstay
}

/// Whether the job of a process was started with `--spread`.
fn is_asked_for(state: &State, process: &Process) -> bool {
    state.jobs.jobs.get(&process.kept.job).is_some_and(|job| job.spec.spread)
}

/// The job of a process, if it is to be spread.
fn spread_job(state: &State, pid: i32) -> Option<u64> {
    let job = state.jobs.processes.get(&pid)?.kept.job;
    is_spread(state, state.jobs.jobs.get(&job)?).then_some(job)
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

fn may_place(state: &State, process: &Process) -> bool {
    // A run that has grown, or has been moved, is the balancer's, which weighs its memory and its calls.
    let is_fresh =
        || process.kept.migrations == 0 && process.stay_until.is_none() && is_small(state, process.kept.pid);
    let is_meant = is_asked_for(state, process) || state.jobs.is_in_batch(process) && is_fresh();
    let is_free = |one: &Process| !one.kept.locked && one.moving.is_none() && one.with.is_none();
    is_meant
        && state
            .jobs
            .family(process.kept.pid)
            .iter()
            .filter_map(|pid| state.jobs.processes.get(pid))
            .all(is_free)
}

/// Whether a process and its descendants may stand still for the whole move.
fn is_small(state: &State, pid: i32) -> bool {
    state.jobs.burden(pid).is_none_or(|burden| burden.apart_bytes < LARGE)
}

/// Takes in a program and its ancestors among `found`. The last look at all of `/proc` may have come before their births, or
/// before its exec.
fn catch_up(daemon: &Daemon, stat: &Stat, found: &BTreeMap<i32, Stat>) {
    let line = std::iter::successors(Some(stat), |stat| found.get(&stat.parent)).take(found.len());
    let mut new = Vec::new();
    {
        let jobs = &mut daemon.lock().jobs;
        for one in line.collect::<Vec<_>>().into_iter().rev() {
            new.extend(jobs.adopt(&daemon.config.name, one, one.parent).then_some(one.pid));
        }
        if let Some(process) = jobs.processes.get_mut(&stat.pid).filter(|process| process.comm != stat.comm) {
            process.comm.clone_from(&stat.comm);
            new.push(stat.pid);
        }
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
        if !state.jobs.processes.get(&stat.pid).is_some_and(|process| may_place(&state, process)) {
            return false;
        }
        let Some(process) = state.jobs.processes.get_mut(&stat.pid) else { return false };
        // The balancer must find this one counted where it is, or where it goes.
        process.wants(1.0, Instant::now());
        let to =
            policy::best_for_program(&state, stat.pid, |cluster| census.correct(cluster, Instant::now()));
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
    for pid in std::iter::successors(Some(pid), |&pid| migration::preflight::parent(pid)) {
        state
            .jobs
            .processes
            .entry(pid)
            .and_modify(|one| one.spread_until = one.spread_until.max(Some(Instant::now() + time)));
    }
}

fn begin_move(daemon: &Arc<Daemon>, pid: i32, to: String, manner: Manner) -> bool {
    moves::begin(
        daemon,
        Wish {
            pid,
            to,
            cause: Cause::Placement,
            dry_run: false,
            manner,
            limit: moves::limit_for(daemon, pid),
        },
    )
    .is_ok()
}
