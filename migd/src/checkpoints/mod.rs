//! Sees to it that jobs with checkpoints have a shepherd, which takes them, and carries out `mosctl checkpoint`.
//!
//! A checkpoint holds a whole subtree, and only one shepherd can follow a process' memory. So such a job moves as a whole,
//! unless it is [`spread`].

pub mod spread;
pub mod takeover;
pub mod watcher;

use crate::Daemon;
use crate::jobs::lookup;
use crate::moves::homes::CheckpointOutcome;
use crate::moves::{self, Cause, Wish, home_shepherds};
use crate::node::users::Caller;
use api::{ApiError, Checkpointing, ErrorKind, Response, error};
use linux::proc::status::Status;
use migration::record;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use wire::control::{Destination, HomeOrder, Owner};

/// How often jobs without a shepherd are looked for. A shepherd ends when its job comes home.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The shortest time between two checkpoints, ms.
const SHORTEST_MS: u64 = 100;

/// Checks the wishes of a new job. Returns the user who is to own its checkpoints.
pub fn admit(daemon: &Daemon, caller: Caller, wish: &Checkpointing) -> Result<Owner, String> {
    let mut above = std::iter::successors(Some(caller.pid), |&pid| machine::process::parent(pid));
    if above.any(|pid| daemon.lock().jobs.gathered_with(pid).is_some()) {
        return Err(
            "it is a part of a spread job, whose checkpoints hold it already: leave out its own -A".into()
        );
    }
    if wish.every_ms < SHORTEST_MS {
        return Err(format!("checkpoints need {SHORTEST_MS} ms between them"));
    }
    owner_of(caller, &wish.folder)
}

fn owner_of(caller: Caller, folder: &str) -> Result<Owner, String> {
    if !Path::new(folder).is_absolute() {
        return Err(format!("{folder} is no absolute path"));
    }
    ids_of(caller)
}

/// The ids with which files are written for a caller.
pub fn ids_of(caller: Caller) -> Result<Owner, String> {
    if caller.pid == 0 {
        return owner_by_account(caller.uid)
            .ok_or_else(|| "who asks has no account at the job's home".into());
    }
    // Real ids stay as they are when the caller runs a set-user-ID program.
    let status =
        Status::read(caller.pid).ok().filter(|status| status.numbers("Uid").first() == Some(&caller.uid));
    let owner = |status: Status| {
        Some(Owner {
            uid: caller.uid,
            gid: *status.numbers("Gid").first()?,
            groups: status.numbers("Groups"),
        })
    };
    status.and_then(owner).ok_or_else(|| "the daemon cannot see the groups of who asks".into())
}

/// A user who asks from another node.
fn owner_by_account(uid: u32) -> Option<Owner> {
    let user = nix::unistd::User::from_uid(uid.into()).ok()??;
    let groups = nix::unistd::getgrouplist(&std::ffi::CString::new(user.name).ok()?, user.gid).ok()?;
    Some(Owner {
        uid,
        gid: user.gid.as_raw(),
        groups: groups.into_iter().map(|group| group.as_raw()).collect(),
    })
}

/// Has the watcher keep the journal of a job with checkpoints.
pub async fn watch(daemon: &Daemon, pid: i32) {
    let plan = daemon.lock().jobs.plan_of(pid);
    if let Some(plan) = plan {
        watcher::follow(daemon, pid, plan.destination).await;
    }
}

/// Starts shepherds, and the watcher, for ever.
pub async fn run(daemon: Arc<Daemon>) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        spread::begin(&daemon);
        let all = daemon.lock().jobs.checkpointed();
        if !all.is_empty() && !watcher::lives(&daemon).await {
            for pid in all.into_iter().filter(|&pid| checkpoint::inspect::tree::lives(pid)) {
                watch(&daemon, pid).await;
            }
        }
        let lacking: Vec<i32> = {
            let state = daemon.lock();
            let is_lacking = |pid: &i32| {
                let Some(process) = state.jobs.get(*pid) else { return false };
                let is_busy = process.is_starting()
                    || process.place.moving().is_some()
                    || state.homes.is_rescuing(*pid);
                // The shepherd of an earlier daemon may be found yet.
                !(is_busy
                    || state.jobs.gathered_with(*pid).is_some()
                    || state.homes.get(*pid).is_some()
                    || record::path(&daemon.config.run_dir, *pid).exists())
            };
            state.jobs.checkpointed().into_iter().filter(is_lacking).collect()
        };
        for pid in lacking.into_iter().filter(|&pid| checkpoint::inspect::tree::lives(pid)) {
            if let Err(error) = home_shepherds::ensure_home(&daemon, pid).await {
                tracing::warn!(pid, %error, "no shepherd takes its checkpoints");
            }
        }
    }
}

/// Carries out `mosctl checkpoint`.
pub async fn take(
    daemon: &Arc<Daemon>,
    caller: Caller,
    what: &str,
    (folder, is_named): (&str, bool),
) -> Result<Response, ApiError> {
    let failed = |why: String| {
        let next = "it runs on as before; see to what is named above, and try again";
        error(ErrorKind::Failed, format!("no checkpoint of {what} was taken"), why, next)
    };
    let owner = owner_of(caller, folder);
    let pids = lookup::find_processes(daemon, caller, what)?;
    let tops = {
        let jobs = &daemon.lock().jobs;
        if let Some(ip) = pids.iter().find_map(|&pid| jobs.spec_of(pid)?.address) {
            return Err(failed(format!("it has the address {ip} as its own, which no checkpoint can hold")));
        }
        let pids: BTreeSet<i32> = pids.iter().map(|&pid| jobs.gathered_with(pid).unwrap_or(pid)).collect();
        let mut tops = jobs.tops(&Vec::from_iter(pids));
        let scattered: Vec<i32> = tops.iter().flat_map(|&top| jobs.scattered(top)).collect();
        tops.retain(|top| !scattered.contains(top));
        tops
    };
    let mut checkpoints = Vec::new();
    for pid in tops {
        moves::settled(daemon, pid, moves::MOVE_LIMIT).await;
        let (root, destination) = {
            let state = daemon.lock();
            let with = state.jobs.get(pid).and_then(|process| process.place.root());
            let root = with.or(state.jobs.checkpointed_with(pid)).unwrap_or(pid);
            let own = state.jobs.plan_of(root).filter(|_| !is_named).map(|plan| plan.destination);
            let known = if state.jobs.has(root) { root } else { pid };
            let named = || owner.clone().map(|owner| state.jobs.destination_in(known, folder, owner));
            (root, own.map_or_else(named, |own| Ok(Some(own))).map_err(failed)?)
        };
        let destination = destination.ok_or_else(|| failed("it has ended".into()))?;
        // A client that hangs up must not leave the processes marked.
        let taken = tokio::spawn(take_one(Arc::clone(daemon), pid, root, destination)).await;
        checkpoints.push(taken.unwrap_or_else(|error| Err(error.to_string())).map_err(failed)?);
    }
    Ok(Response::Checkpointed { checkpoints })
}

/// Takes a checkpoint of every job that has them. The machine may be about to stop.
pub async fn take_all(daemon: &Arc<Daemon>) {
    let mut all = tokio::task::JoinSet::new();
    let pids = daemon.lock().jobs.checkpointed();
    for pid in pids {
        let Some(plan) = daemon.lock().jobs.plan_of(pid) else { continue };
        all.spawn(take_one(Arc::clone(daemon), pid, pid, plan.destination));
    }
    for why in all.join_all().await.into_iter().filter_map(Result::err) {
        tracing::warn!(why, "a job has got no last checkpoint");
    }
}

/// Takes a checkpoint by the shepherd `root`. Descendants that are away by themselves come home for it, and no other process near
/// `pid` moves meanwhile.
async fn take_one(daemon: Arc<Daemon>, pid: i32, root: i32, destination: Destination) -> CheckpointOutcome {
    let id = {
        let state = &mut *daemon.lock();
        if state.jobs.moving_near(pid, None).is_some() {
            return Err("it is moving".into());
        }
        let id = state.moves.new_id();
        state.jobs.claim(pid, id);
        id
    };
    let is_spread = daemon.lock().jobs.gathered_with(pid).is_some();
    let outcome = if is_spread {
        spread::take(&daemon, id, pid, destination).await
    } else {
        let home = Wish::new(pid, daemon.config.name.clone(), Cause::User, moves::limit_for(&daemon, pid));
        moves::gather(&daemon, id, &home).await;
        take_together(&daemon, id, root, destination).await
    };
    let mut state = daemon.lock();
    state.homes.checkpoint_ended(id, None);
    state.jobs.all_mut().for_each(|one| _ = one.place.release(id));
    outcome
}

/// Takes the checkpoint `id` of processes that are on one node.
async fn take_together(
    daemon: &Arc<Daemon>,
    id: u64,
    root: i32,
    destination: Destination,
) -> CheckpointOutcome {
    home_shepherds::be_let_go(daemon, root).await;
    watcher::follow(daemon, root, destination.clone()).await;
    let mut outcome = None;
    // A shepherd that has just brought the process home ends before it reads the order.
    for _ in 0..3 {
        if outcome.is_none() {
            outcome = ask(daemon, id, root, destination.clone()).await;
        }
    }
    outcome.unwrap_or(Err("its shepherd has ended".into()))
}

/// `None`: the shepherd has ended without an answer.
async fn ask(
    daemon: &Arc<Daemon>,
    id: u64,
    root: i32,
    destination: Destination,
) -> Option<CheckpointOutcome> {
    if let Err(error) = home_shepherds::ensure_home(daemon, root).await {
        return Some(Err(format!("its shepherd does not start: {error}")));
    }
    let mut told = daemon.lock().homes.expect_checkpoint(id);
    let shepherd = daemon.lock().homes.get(root).cloned()?;
    shepherd.order(HomeOrder::Checkpoint { id, destination }).then_some(())?;
    loop {
        let is_there = daemon.lock().homes.get(root).is_some_and(|now| now.is(&shepherd));
        match tokio::time::timeout(LOOK_EVERY / 5, &mut told).await {
            Ok(outcome) => return outcome.ok(),
            Err(_) if is_there => {}
            Err(_) => return None,
        }
    }
}
