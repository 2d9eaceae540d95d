//! Finds the processes that a user means: by a PID at home, `job:NAME` or `job:NUMBER`.

use super::Jobs;
use super::lineage::MAX_DEPTH;
use crate::Daemon;
use crate::node::processes::{self, Stat};
use crate::node::users::Caller;
use api::{ApiError, ErrorKind, error};
use linux::namespaces::PidNamespace;
use migration::preflight::containers::{behind_restorers, payloads};
use std::collections::BTreeSet;

/// The processes that a caller means by `job:NAME`. Root means no job of another user's by a name that several users have given.
pub fn members_meant(jobs: &Jobs, job: &str, caller: Caller) -> Result<Vec<i32>, ApiError> {
    let pids = jobs.members_for(job, caller.uid);
    let owners: BTreeSet<_> = pids.iter().map(|pid| jobs.owner_of(*pid)).collect();
    if caller.is_root() && owners.len() > 1 {
        let why = format!("{} users have jobs of that name", owners.len());
        let next = format!("name one by its number, which `mosctl jobs {job}` shows");
        return Err(error(ErrorKind::Usage, format!("it is not clear which job:{job} is meant"), why, next));
    }
    Ok(pids)
}

/// The processes meant by `text`, each of which `caller` may act on. A plain process that is named
/// by its PID becomes a job of its own, which the balancer leaves alone.
pub fn find_processes(daemon: &Daemon, caller: Caller, text: &str) -> Result<Vec<i32>, ApiError> {
    let pids = match text.strip_prefix("job:") {
        Some(job) => {
            let members = members_meant(&daemon.lock().jobs, job, caller)?;
            if members.is_empty() {
                let why = "no process of a job of that name or number is at home here";
                return Err(error(ErrorKind::Failed, format!("there is no {text}"), why, "see `mosps`"));
            }
            members
        }
        None => vec![find_process(daemon, caller, text)?],
    };
    // The process may have ended since the last look at `/proc`, up to a second ago.
    let pids: Vec<i32> = pids.into_iter().filter(|pid| living(daemon, *pid).is_some()).collect();
    if pids.is_empty() {
        let kind = if text.starts_with("job:") { "" } else { "process " };
        let what = format!("there is no {kind}{text}");
        return Err(error(ErrorKind::Failed, what, "it has ended", "see `mosps`"));
    }
    let state = daemon.lock();
    for pid in &pids {
        let owner = state.jobs.get(*pid).map(|process| process.kept.uid);
        if !caller.is_root() && owner != Some(caller.uid) {
            return Err(somebody_elses(*pid));
        }
    }
    Ok(pids)
}

/// The processes that are to be moved for all of `pids` to move. If there are containers among them, these are the programs in
/// the containers: the processes that keep their namespaces stay at home, with their helpers.
pub fn movers(daemon: &Daemon, pids: &[i32]) -> Vec<i32> {
    let tops = daemon.lock().jobs.tops(pids);
    let is_kept_whole = |top: i32| {
        let jobs = &daemon.lock().jobs;
        !jobs.has_at_home(top) || jobs.checkpointed_with(top).is_some() && jobs.together(top).is_empty()
    };
    let inner: Vec<i32> =
        tops.iter().filter(|&&top| !is_kept_whole(top)).flat_map(|&top| payloads(top)).collect();
    if inner.is_empty() {
        return tops;
    }
    inner.iter().for_each(|&pid| remember(daemon, pid));
    let jobs = &daemon.lock().jobs;
    let away = tops.into_iter().filter(|&top| !jobs.has_at_home(top) && !inner.contains(&top));
    jobs.tops(&inner.iter().copied().chain(away).collect::<Vec<_>>())
}

/// Translates PIDs that a host has told of a subtree into those of this node. `deputies`: the processes of the subtree. A guest
/// of another PID namespace that has no deputy is left out.
pub fn outer_pids(deputies: &[i32], inner: Vec<i32>) -> Vec<i32> {
    let numbers = deputies
        .iter()
        .map(|&pid| PidNamespace::of(pid))
        .find(|numbers| !numbers.is_ours())
        .unwrap_or_default();
    inner.into_iter().filter_map(|pid| numbers.outer(pid)).collect()
}

/// Whether a process is the first one in its job's checkpoints.
pub fn begins_checkpoints(jobs: &Jobs, pid: i32) -> bool {
    jobs.checkpointed_with(pid).is_some_and(|first| first == pid || behind_restorers(first) == pid)
}

/// The present line in `/proc` of a job's process, unless it has ended.
pub fn living(daemon: &Daemon, pid: i32) -> Option<Stat> {
    let start_time = daemon.lock().jobs.get(pid)?.kept.start_time;
    processes::read(pid, daemon.units).filter(|stat| !stat.has_ended() && stat.start_time == start_time)
}

fn find_process(daemon: &Daemon, caller: Caller, text: &str) -> Result<i32, ApiError> {
    let pid: i32 = text.parse().ok().filter(|pid| *pid > 0).ok_or_else(|| {
        let why = "a process is named by its PID at home, or job:NAME";
        error(ErrorKind::Usage, format!("`{text}` names no process"), why, "see `mosps`")
    })?;
    if daemon.lock().jobs.has(pid) {
        return Ok(pid);
    }
    let stat = processes::read(pid, daemon.units).filter(|stat| !stat.has_ended());
    let (Some(stat), Some(uid)) = (stat, processes::owner(pid)) else {
        let why = "no process has that PID on this node";
        return Err(error(ErrorKind::Failed, format!("there is no process {pid}"), why, "see `mosps`"));
    };
    if !caller.is_root() && uid != caller.uid {
        return Err(somebody_elses(pid));
    }
    if pid == 1 || pid == std::process::id() as i32 {
        let why = "it is part of what runs this node";
        return Err(error(ErrorKind::Refused, format!("process {pid} cannot be moved"), why, "name another"));
    }
    take_in(daemon, &stat, uid);
    Ok(pid)
}

/// Makes sure that a process with a shepherd is known, even if the daemon before this one had no time to save it.
pub fn remember(daemon: &Daemon, pid: i32) {
    if daemon.lock().jobs.has(pid) {
        return;
    }
    if let (Some(stat), Some(uid)) = (processes::read(pid, daemon.units), processes::owner(pid)) {
        take_in(daemon, &stat, uid);
    }
}

/// Makes a process that nobody started with `mosrun` a job of its own. A child of a job that no look at `/proc` has
/// shown yet joins that job.
fn take_in(daemon: &Daemon, stat: &Stat, uid: u32) {
    if adopt_with_ancestors(daemon, stat) {
        return;
    }
    let spec = api::JobSpec {
        io_bound: true,
        command: vec![processes::command_line(stat.pid)],
        ..api::JobSpec::default()
    };
    daemon.lineage.register(&mut daemon.lock(), stat, uid, spec);
    daemon.registry.save_soon();
}

fn somebody_elses(pid: i32) -> ApiError {
    let why = "it belongs to another user";
    error(ErrorKind::Refused, format!("process {pid} is not yours"), why, "ask its owner, or be root")
}

/// Adds a process to the job of its nearest known ancestor, with all between them: a family is found by its parents. `false`: it
/// belongs to no job.
pub fn adopt_with_ancestors(daemon: &Daemon, stat: &Stat) -> bool {
    let parent = |child: &Stat| processes::read(child.parent, daemon.units).filter(|_| child.parent > 1);
    let line = Vec::from_iter(std::iter::successors(Some(stat.clone()), parent).take(MAX_DEPTH));
    let jobs = &mut daemon.lock().jobs;
    let Some(known) = line.iter().position(|one| jobs.has(one.pid)) else { return false };
    for one in line[..known].iter().rev() {
        if jobs.adopt(one, one.parent) {
            // A relative may be another user's.
            jobs.looked(one.pid, processes::command_line(one.pid), processes::owner(one.pid));
        }
    }
    jobs.has(stat.pid)
}
