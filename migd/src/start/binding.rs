//! Keeps a job to the nodes that its user has named, and to those that have the memory which it has declared.
//!
//! `mosrun` is moved before it runs the command, so even the shortest one runs there, and nothing has run if the move fails.

use crate::balancer::spreading::series;
use crate::cluster::names::{self, Destination, means};
use crate::jobs::lookup;
use crate::moves::{self, Cause, Wish};
use crate::{Daemon, State, balancer};
use api::{ApiError, ErrorKind, JobSpec, NodeInfo, error, quantity};
use migration::notice;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a node is asked again that has refused a job for the moment.
const ASKED_FOR: Duration = Duration::from_secs(3);
const ASK_EVERY: Duration = Duration::from_millis(300);
/// A job that has been at home for so many seconds against its user's wish says so.
const TOLD_AFTER: u32 = 2;

/// The nodes on which a new job may start. `None`: it starts here, or wherever the balancer likes.
///
/// # Errors
/// None of the nodes that it allows takes it.
pub fn starts_of(state: &State, spec: &JobSpec) -> Result<Option<Vec<String>>, ApiError> {
    let named = match spec.start_on.as_deref().map(|node| names::destination(state, node)).transpose()? {
        Some(Destination::Node(name)) => Some(name),
        _ => None,
    };
    if named.is_none() && spec.any_of.is_empty() && spec.mem_bytes.is_none() {
        return Ok(None);
    }
    let refusal = |why: String, next: &str| error(ErrorKind::Refused, "nothing was started", why, next);
    let is_here = |node: &NodeInfo| node.name == state.own.name;
    let mut nodes = state.nodes();
    nodes.retain(|node| named.as_ref().is_none_or(|name| *name == node.name));
    nodes.retain(|node| spec.any_of.is_empty() || means(&spec.any_of, node));
    let names = nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(",");
    if nodes.is_empty() {
        return Err(refusal("the node of --on is not among those of -j".into(), "add it there"));
    }
    nodes.retain(|node| is_here(node) || !(node.blocked || node.draining || node.state == "down"));
    if nodes.is_empty() {
        return Err(refusal(format!("{names} takes no guests"), "see `mosctl nodes`; name other nodes"));
    }
    nodes.retain(|node| is_here(node) || !(spec.home || spec.is_restore));
    if nodes.is_empty() {
        return Err(refusal(
            "a job that goes on from a checkpoint cannot move".into(),
            "run the command on that node",
        ));
    }
    if let Some(bytes) = spec.mem_bytes {
        // Of other nodes, only this home's part is known. They refuse a guest for whom they have no room.
        let mut promised = state.jobs.declared_bytes();
        promised.insert(&state.own.name, state.declared_here() + state.own.queue_share().1);
        let room = |node: &NodeInfo| {
            let all = node.mem_total_bytes.saturating_add(node.swap_total_bytes);
            all.saturating_sub(promised.get(node.name.as_str()).copied().unwrap_or(0))
        };
        // A node that has not told its memory yet may have enough.
        nodes.retain(|node| node.mem_total_bytes == 0 || room(node) >= bytes);
        if nodes.is_empty() {
            let why = format!(
                "no node of {names} has {} beside what other jobs have declared",
                quantity::bytes(bytes)
            );
            return Err(refusal(why, "wait for the end of one (`mosps`), or ask for less with -m"));
        }
    }
    let may_be_here = nodes.iter().any(is_here)
        && (spec.start_on.is_none() || spec.mem_bytes.is_none() || nodes.len() == 1);
    // The parents of a job that is spread run here.
    Ok((!may_be_here && !spec.spread).then(|| nodes.into_iter().map(|node| node.name).collect()))
}

/// Fails if `-j` keeps a process from a node. Home always takes its own processes back.
pub fn allows(state: &State, pid: i32, node: &str) -> Result<(), ApiError> {
    let Some(spec) = state.jobs.spec_of(pid) else { return Ok(()) };
    if spec.any_of.is_empty() || node == state.own.name || names::is_named(state, spec, node) {
        return Ok(());
    }
    let why = format!("its job runs only on {} (`mosrun -j`)", spec.any_of.join(","));
    Err(error(ErrorKind::Refused, format!("process {pid} was not moved to {node}"), why, "name one of these"))
}

/// Chooses among the nodes on which a new job may start. Returns whether it has to move.
pub fn bind(state: &mut State, pid: i32, number: u64, starts: &[String]) -> bool {
    series::count(state);
    let best = balancer::best(state, pid, false).filter(|best| starts.contains(best));
    let node = best.or_else(|| starts.first().cloned());
    let has_to_move = node.as_ref() != Some(&state.own.name);
    state.jobs.bind(number, node);
    // The next job has to find this one counted.
    if let Some(process) = state.jobs.get_mut(pid) {
        process.demand.wants(1.0, Instant::now());
    }
    series::add(state, pid);
    has_to_move
}

/// Moves a new job to the node for which it is bound. `waits`: its process is still `mosrun`, which runs the command at `SIGUSR1`,
/// and ends at `SIGUSR2`.
pub async fn deliver(daemon: &Arc<Daemon>, pid: i32, number: u64, to: String, waits: bool) {
    let (wish, begun) = (Wish::new(pid, to, Cause::Placement, moves::MOVE_LIMIT), Instant::now());
    let outcome = loop {
        moves::settled(daemon, pid, moves::MOVE_LIMIT).await;
        let outcome = match moves::begin(daemon, wish.clone()) {
            Ok((_, moving)) => moving.await.ok().and_then(Result::err),
            Err(error) => Some(error),
        };
        let may_pass = |error: &ApiError| {
            error.kind != ErrorKind::NotMigratable && checkpoint::inspect::tree::lives(pid)
        };
        if begun.elapsed() > ASKED_FOR || !outcome.as_ref().is_some_and(may_pass) {
            break outcome;
        }
        tokio::time::sleep(ASK_EVERY).await;
    };
    let stderr = {
        let jobs = &mut daemon.lock().jobs;
        jobs.bind(number, None);
        jobs.job(number).and_then(|job| job.spec.stderr)
    };
    let signal = if outcome.is_none() { Signal::SIGUSR1 } else { Signal::SIGUSR2 };
    if let Some(ApiError { why, next, .. }) = outcome {
        let fate = if waits { "was not started" } else { "runs at home" };
        let news = format!("{fate}, as it cannot go to {}\n  why:  {why}\n  next: {next}", wish.to);
        let _ = tokio::task::spawn_blocking(move || notice::tell(pid, stderr, &news)).await;
    }
    if waits && lookup::living(daemon, pid).is_some() {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

/// Tells the users of jobs that `-j` keeps away from home, and that have come home for good. They have begun, so an end would lose work.
pub async fn watch(daemon: Arc<Daemon>) {
    let mut seconds_at_home = BTreeMap::<u64, u32>::new();
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let state = daemon.lock();
        seconds_at_home.retain(|number, _| state.jobs.job(*number).is_some());
        for job in state.jobs.all_jobs().filter(|job| !job.spec.any_of.is_empty() && !job.spec.spread) {
            let first = state.jobs.all().find(|one| one.kept.job == job.number);
            let Some(first) =
                first.filter(|one| one.place.node() == state.own.name && one.place.moving().is_none())
            else {
                continue;
            };
            let is_home_meant = means(&job.spec.any_of, &state.own)
                || job.spec.any_of.iter().any(|it| state.settings.limits.classes.contains(it));
            let seconds = seconds_at_home.entry(job.number).or_default();
            *seconds += u32::from(!is_home_meant && job.bound_for.is_none());
            if *seconds == TOLD_AFTER {
                *seconds += 1;
                let (pid, stderr) = (first.kept.pid, job.spec.stderr);
                let why = first.holds.blocker().unwrap_or("it has had to come home, and has not left again");
                let news = format!(
                    "runs on {}, which -j does not name\n  why:  {why}\n  next: see `mosctl why {pid}`",
                    state.own.name
                );
                tokio::task::spawn_blocking(move || notice::tell(pid, stderr, &news));
            }
        }
    }
}
