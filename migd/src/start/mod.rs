//! Makes the process of `mosrun` a job, and places it as soon as its program runs.

pub mod binding;

use crate::balancer;
use crate::balancer::spreading::{self, series};
use crate::cluster::load_gossip;
use crate::cluster::names::{self, Destination, means};
use crate::moves::{self, Cause, Wish};
use crate::node::processes;
use crate::node::users::Caller;
use crate::{Daemon, State, addresses, checkpoints};
use api::jobs::DETACHED;
use api::{ApiError, ErrorKind, JobSpec, MAX_PLACES, Response, error, is_job_name, shortened_command};
use checkpoint::inspect::tree;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a program runs after its exec before it is placed, so that the loader does its work at home, where that
/// costs least.
const SETTLE: Duration = Duration::from_millis(30);

/// How long a user's first job waits for the user's name. A slower directory service is left to the sampler.
const NAME_LIMIT: Duration = Duration::from_millis(20);

/// How often all nodes are asked before a job is refused because no node seems to have what it wants.
const LATE_NEWS: u32 = 4;

/// Carries out `mosrun`: the caller becomes a job. This takes one small read of `/proc`. Other nodes are asked only if
/// the job wants something that no node is known to have.
pub async fn register(daemon: &Arc<Daemon>, caller: Caller, spec: JobSpec) -> Result<Response, ApiError> {
    let what = "the job was not taken in";
    if let Some(name) = spec.name.as_deref().filter(|name| !is_job_name(name)) {
        let why = format!("`{}` is no name for a job", name.chars().take(64).collect::<String>());
        let next = "name it by 1 to 64 letters, digits and -_.+@%, not by digits alone";
        return Err(error(ErrorKind::Usage, what, why, next));
    }
    if spec.any_of.len() > MAX_PLACES {
        let why = format!("it names {} nodes; {MAX_PLACES} are the most", spec.any_of.len());
        return Err(error(ErrorKind::Usage, what, why, "name ranges or classes"));
    }
    let owner = spec.checkpoints.as_ref().map(|wish| checkpoints::admit(daemon, caller, wish));
    let owner = owner.or_else(|| spec.number.map(|_| checkpoints::ids_of(caller))).transpose();
    let owner = owner.map_err(|why| error(ErrorKind::Usage, what, why, "see `mosrun --help`"))?;
    // The caller waits for our answer, so its PID cannot have been reused.
    let Some(stat) = processes::read(caller.pid, daemon.units) else {
        let why = format!("process {} cannot be seen from the daemon", caller.pid);
        return Err(error(ErrorKind::Failed, what, why, "run mosrun in the daemon's PID namespace"));
    };
    let place = |spec: &JobSpec| {
        let state = daemon.lock();
        let any_of = names::expand(&state, &spec.any_of)?;
        let spec =
            JobSpec { any_of, command: shortened_command(spec.command.iter().cloned()), ..spec.clone() };
        names::has_place_for(&state, &spec).map(|()| spec)
    };
    let mut placed = place(&spec);
    // A node that has just come, or was just given a class, may not have told it yet.
    for _ in 0..LATE_NEWS {
        let is_alone = daemon.lock().members.up().next().is_none();
        if placed.is_ok() || is_alone || (spec.any_of.is_empty() && spec.mem_bytes.is_none()) {
            break;
        }
        load_gossip::refresh(daemon).await;
        placed = place(&spec);
        if placed.is_err() {
            tokio::time::sleep(load_gossip::FRESH).await;
        }
    }
    let spec = placed.map_err(|error| ApiError { what: what.into(), why: error.to_string(), ..error })?;
    if binding::starts_of(&daemon.lock(), &spec).is_err() {
        // The node may have opened a moment ago.
        load_gossip::refresh(daemon).await;
    }
    let is_nameless = !daemon.lock().jobs.has_name(caller.uid);
    if is_nameless
        && let Ok(Some(name)) = tokio::time::timeout(NAME_LIMIT, daemon.users.name(caller.uid)).await
    {
        daemon.lock().jobs.name_users(vec![(caller.uid, name)]);
    }
    addresses::grant(daemon, caller, &spec).await?;
    let is_spread = spec.spread;
    let (number, moves_first) = {
        let mut state = daemon.lock();
        if let Some(number) =
            spec.number.filter(|number| !DETACHED.contains(number) || state.has_job(*number))
        {
            return Err(error(
                ErrorKind::Refused,
                what,
                format!("it cannot have the number {number}"),
                "try again",
            ));
        }
        let starts = binding::starts_of(&state, &spec)?;
        let has_checkpoints = spec.checkpoints.is_some();
        let number = daemon.lineage.register(&mut state, &stat, caller.uid, spec);
        state.jobs.await_program(caller.pid, owner);
        // A job's first checkpoint is taken as it leaves, and has to be one of the command.
        (
            number,
            starts.is_some_and(|starts| binding::bind(&mut state, caller.pid, number, &starts))
                && !has_checkpoints,
        )
    };
    checkpoints::watcher::follow_detached(daemon, caller.pid).await;
    checkpoints::watch(daemon, caller.pid).await;
    daemon.registry.save_soon();
    if is_spread {
        spreading::begin(daemon);
    }
    Ok(Response::Registered { job: number, warning: None, moves_first })
}

/// Places a job whose program runs: the registered process has closed its connection.
pub fn program_runs(daemon: &Arc<Daemon>, pid: i32) {
    let Some(job) = daemon.lock().jobs.program_runs(pid) else { return };
    let daemon = Arc::clone(daemon);
    tokio::spawn(async move {
        checkpoints::spread::await_first(&daemon, pid).await;
        let bound = daemon
            .lock()
            .jobs
            .job(job)
            .and_then(|job| Some((job.bound_for.clone()?, job.spec.checkpoints.is_none())));
        if let Some((node, true)) = bound.clone() {
            let waits = node != daemon.config.name;
            binding::deliver(&daemon, pid, job, node, waits).await;
        }
        tokio::time::sleep(SETTLE).await;
        if let Some((node, false)) = bound.clone() {
            binding::deliver(&daemon, pid, job, node, false).await;
        }
        let (command, uid) = (processes::command_line(pid), processes::owner(pid));
        daemon.lock().jobs.looked(pid, command, uid);
        let is_placed = bound.is_none() && says_where(&daemon.lock(), job);
        let pids = match is_placed {
            false => Vec::new(),
            true if tree::lives(pid) => vec![pid],
            true => left_behind(&daemon, job).await,
        };
        for pid in pids {
            if let Some(moving) = place(&daemon, pid) {
                let _ = moving.await;
            }
        }
        daemon.policy_now.notify_one();
    });
}

/// Gives a new process its node. Returns its move, if it leaves.
fn place(daemon: &Arc<Daemon>, pid: i32) -> Option<moves::Moving> {
    // The next job has to find this one counted.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock();
    let to = {
        let mut state = daemon.lock();
        series::count(&mut state);
        let to = start_of(&state, pid);
        state.jobs.get_mut(pid)?.demand.wants(1.0, Instant::now());
        to
    };
    let wish = to.map(|to| Wish::new(pid, to, Cause::Placement, moves::MOVE_LIMIT));
    let begun = wish.and_then(|wish| moves::begin(daemon, wish).ok());
    series::add(&mut daemon.lock(), pid);
    begun.map(|(_, moving)| moving)
}

/// Whether the user has said on which nodes the job is to start or run.
fn says_where(state: &State, job: u64) -> bool {
    let says = |spec: &JobSpec| spec.start_on.is_some() || !spec.any_of.is_empty();
    state.jobs.job(job).is_some_and(|job| says(&job.spec))
}

/// The node on which a process is to be from its start on, if that is not this one.
fn start_of(state: &State, pid: i32) -> Option<String> {
    let spec = &state.jobs.job_of(pid)?.spec;
    match spec.start_on.as_deref() {
        // Only from home can the job's programs go to several nodes.
        None if spec.spread && state.nodes().iter().filter(|node| means(&spec.any_of, node)).count() > 1 => {
            None
        }
        // The process starts here, but may only run on other nodes.
        None if !spec.any_of.is_empty() && !names::is_named(state, spec, &state.own.name) => {
            balancer::best(state, pid, false)
        }
        None => None,
        Some("best") => balancer::best(state, pid, false),
        Some(node) => match names::destination(state, node) {
            Ok(Destination::Node(name)) => Some(name),
            _ => None,
        },
    }
}

/// The processes that a script has left in the background, having ended at once. The next look at `/proc` finds them.
async fn left_behind(daemon: &Daemon, job: u64) -> Vec<i32> {
    const LOOKS: u32 = 30;
    for _ in 0..LOOKS {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let state = daemon.lock();
        let living = state.jobs.all().filter(|one| one.kept.job == job && one.was_looked_for());
        let living: Vec<i32> = living.map(|one| one.kept.pid).filter(|pid| tree::lives(*pid)).collect();
        if !living.is_empty() || state.jobs.job(job).is_none() {
            return state.jobs.tops(&living);
        }
    }
    Vec::new()
}
