//! Sees to it that jobs with checkpoints have a shepherd, which takes them, and carries out `mosctl checkpoint`.
//!
//! A checkpoint holds a whole subtree, and only one shepherd can follow a process' memory. So such a job moves as a whole.

use super::jobs::Jobs;
use super::names::{Caller, error};
use super::state::State;
use super::{Daemon, moves, shepherds, watcher};
use api::{ApiError, CheckpointInfo, Checkpointing, ErrorKind, Response};
use linux::proc::status::Status;
use migration::home::{notice, record};
use migration::messages::control::{HomeOrder, Owner, Plan, Shelf};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How often jobs without a shepherd are looked for. A shepherd ends when its job comes home.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The shortest time between two checkpoints, ms.
const SHORTEST_MS: u64 = 100;
/// A job that can start again waits for a silent host for its interval, as that is the most that it loses, but at least
/// for so long.
const LEAST_PATIENCE: Duration = Duration::from_secs(10);

/// The checkpoint, or the reason why there is none.
pub type Outcome = Result<CheckpointInfo, String>;

impl Jobs {
    fn wish_of(&self, pid: i32) -> Option<&Checkpointing> {
        self.jobs.get(&self.processes.get(&pid)?.kept.job)?.spec.checkpoints.as_ref()
    }

    /// The first process of the subtree with checkpoints to which a process belongs.
    pub fn checkpointed_with(&self, pid: i32) -> Option<i32> {
        let above = |pid: &i32| Some(self.processes.get(pid)?.parent);
        // The number of processes bounds the walk, whatever parents `/proc` has shown.
        let line = std::iter::successors(Some(pid), above).take(self.processes.len() + 1);
        line.filter(|&pid| self.wish_of(pid).is_some()).last()
    }

    /// Whether a process runs on this node and gets checkpoints.
    pub fn has_checkpoints_at(&self, pid: i32, node: &str) -> bool {
        self.processes.get(&pid).is_some_and(|one| one.node == node) && self.checkpointed_with(pid).is_some()
    }

    /// The first processes of all subtrees with checkpoints.
    pub fn checkpointed(&self) -> Vec<i32> {
        if self.jobs.values().all(|job| job.spec.checkpoints.is_none()) {
            return Vec::new();
        }
        let is_first = |pid: &i32| self.checkpointed_with(*pid) == Some(*pid);
        let own = self.processes.values().filter(|one| one.with.is_none_or(|root| root == one.kept.pid));
        own.map(|one| one.kept.pid).filter(is_first).collect()
    }
}

/// Checks the wishes of a new job. Returns the user who is to own its checkpoints.
pub fn admit(caller: Caller, wish: &Checkpointing, is_spread: bool) -> Result<Owner, String> {
    if is_spread {
        return Err("a job with checkpoints moves as a whole, and cannot be spread".into());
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

/// The place in `folder` for the checkpoints of a subtree.
fn shelf_in(state: &State, pid: i32, folder: &str, owner: Owner) -> Option<Shelf> {
    let process = &state.jobs.processes.get(&pid)?.kept;
    let job = state.jobs.jobs.get(&process.job)?;
    let [stdin, stdout] = job.spec.stdin_and_stdout;
    let (job, streams) = (job.label(), checkpoint::image::streams::Streams([stdin, stdout, job.spec.stderr]));
    let name = checkpoint::series::store::series_name(&job, &state.own.name, pid, process.start_time);
    Some(Shelf { folder: Path::new(folder).join(name), job, keep: None, owner, streams })
}

fn plan_of(state: &State, pid: i32) -> Option<Plan> {
    let wish = state.jobs.wish_of(pid).filter(|_| state.jobs.checkpointed_with(pid) == Some(pid))?;
    let owner = state.jobs.jobs.get(&state.jobs.processes.get(&pid)?.kept.job)?.owner.clone()?;
    let shelf = Shelf { keep: Some(wish.keep), ..shelf_in(state, pid, &wish.folder, owner)? };
    Some(Plan { every_ms: wish.every_ms, restarts: wish.restarts, shelf })
}

/// The order that has the shepherd of a process take its job's checkpoints.
pub fn order_for(state: &State, pid: i32) -> Option<HomeOrder> {
    let (plan, since) = (plan_of(state, pid)?, state.jobs.processes.get(&pid)?.checkpointed.elapsed());
    Some(HomeOrder::Plan { due_in_ms: plan.every_ms.saturating_sub(since.as_millis() as u64), plan })
}

/// Whether a process is the first one of a job that starts again when it is lost.
pub fn restarts(state: &State, pid: i32) -> bool {
    plan_of(state, pid).is_some_and(|plan| plan.restarts)
}

/// Advice for the user of a lost process, if its job has checkpoints.
pub fn advice(state: &State, pid: i32) -> Option<String> {
    plan_of(state, pid).map(|plan| notice::go_on_from(&plan.shelf.folder))
}

/// How long a job with these wishes waits for a silent host. `usual`: the node's setting.
pub fn patience(wish: Option<&Checkpointing>, usual: Duration) -> Duration {
    let own = wish.filter(|wish| wish.restarts).map(|wish| Duration::from_millis(wish.every_ms));
    own.map_or(usual, |every| every.max(LEAST_PATIENCE).min(usual))
}

/// Has the watcher keep the journal of a job with checkpoints.
pub async fn watch(daemon: &Daemon, pid: i32) {
    let plan = plan_of(&daemon.lock(), pid);
    if let Some(plan) = plan {
        watcher::follow(daemon, pid, plan.shelf).await;
    }
}

/// Starts shepherds, and the watcher, for ever.
pub async fn run(daemon: Arc<Daemon>) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let all = daemon.lock().jobs.checkpointed();
        if !all.is_empty() && !watcher::lives(&daemon).await {
            for pid in all.into_iter().filter(|&pid| checkpoint::inspect::tree::lives(pid)) {
                watch(&daemon, pid).await;
            }
        }
        let lacking: Vec<i32> = {
            let state = daemon.lock();
            let is_lacking = |pid: &i32| {
                let process = &state.jobs.processes[pid];
                let is_busy = process.starting || process.moving.is_some() || state.forsaken.contains(pid);
                // The shepherd of an earlier daemon may be found yet.
                !(is_busy
                    || state.homes.contains_key(pid)
                    || record::path(&daemon.config.run_dir, *pid).exists())
            };
            state.jobs.checkpointed().into_iter().filter(is_lacking).collect()
        };
        for pid in lacking.into_iter().filter(|&pid| checkpoint::inspect::tree::lives(pid)) {
            if let Err(error) = shepherds::ensure_home(&daemon, pid).await {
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
    let pids = daemon.find_processes(caller, what)?;
    let tops = {
        let jobs = &daemon.lock().jobs;
        let mut tops = jobs.tops(&pids);
        let scattered: Vec<i32> = tops.iter().flat_map(|&top| jobs.scattered(top)).collect();
        tops.retain(|top| !scattered.contains(top));
        tops
    };
    let mut checkpoints = Vec::new();
    for pid in tops {
        moves::settled(daemon, pid, moves::MOVE_LIMIT).await;
        let (root, shelf) = {
            let state = daemon.lock();
            let with = state.jobs.processes.get(&pid).and_then(|process| process.with);
            let root = with.or(state.jobs.checkpointed_with(pid)).unwrap_or(pid);
            let own = plan_of(&state, root).filter(|_| !is_named).map(|plan| plan.shelf);
            let known = if state.jobs.processes.contains_key(&root) { root } else { pid };
            let named = || owner.clone().map(|owner| shelf_in(&state, known, folder, owner));
            (root, own.map_or_else(named, |own| Ok(Some(own))).map_err(failed)?)
        };
        let shelf = shelf.ok_or_else(|| failed("it has ended".into()))?;
        // A client that hangs up must not leave the processes marked.
        let taken = tokio::spawn(take_one(Arc::clone(daemon), pid, root, shelf)).await;
        checkpoints.push(taken.unwrap_or_else(|error| Err(error.to_string())).map_err(failed)?);
    }
    Ok(Response::Checkpointed { checkpoints })
}

/// Takes a checkpoint of every job that has them. The machine may be about to stop.
pub async fn take_all(daemon: &Arc<Daemon>) {
    let mut all = tokio::task::JoinSet::new();
    let pids = daemon.lock().jobs.checkpointed();
    for pid in pids {
        let plan = plan_of(&daemon.lock(), pid);
        plan.into_iter().for_each(|plan| drop(all.spawn(take_one(Arc::clone(daemon), pid, pid, plan.shelf))));
    }
    for why in all.join_all().await.into_iter().filter_map(Result::err) {
        tracing::warn!(why, "a job has got no last checkpoint");
    }
}

/// Takes a checkpoint by the shepherd `root`. Descendants that are away by themselves come home for it, and no other process near
/// `pid` moves meanwhile.
async fn take_one(daemon: Arc<Daemon>, pid: i32, root: i32, shelf: Shelf) -> Outcome {
    let id = {
        let state = &mut *daemon.lock();
        if state.jobs.moving_near(pid, None).is_some() {
            return Err("it is moving".into());
        }
        state.next_migration += 1;
        for pid in state.jobs.moves_with(pid) {
            state.jobs.processes.entry(pid).and_modify(|one| one.moving = Some(state.next_migration - 1));
        }
        state.next_migration - 1
    };
    let (to, cause, manner) = (daemon.config.name.clone(), moves::Cause::User, Default::default());
    moves::gather(
        &daemon,
        id,
        &moves::Wish { pid, to, cause, dry_run: false, manner, limit: moves::limit_for(&daemon, pid) },
    )
    .await;
    moves::be_let_go(&daemon, root).await;
    watcher::follow(&daemon, root, shelf.clone()).await;
    let mut outcome = None;
    // A shepherd that has just brought the process home ends before it reads the order.
    for _ in 0..3 {
        if outcome.is_none() {
            outcome = ask(&daemon, id, root, shelf.clone()).await;
        }
    }
    let mut state = daemon.lock();
    state.checkpoints.remove(&id);
    state.jobs.processes.values_mut().for_each(|one| _ = one.moving.take_if(|moving| *moving == id));
    outcome.unwrap_or(Err("its shepherd has ended".into()))
}

/// `None`: the shepherd has ended without an answer.
async fn ask(daemon: &Arc<Daemon>, id: u64, root: i32, shelf: Shelf) -> Option<Outcome> {
    if let Err(error) = shepherds::ensure_home(daemon, root).await {
        return Some(Err(format!("its shepherd does not start: {error}")));
    }
    let (tell, mut told) = oneshot::channel();
    daemon.lock().checkpoints.insert(id, tell);
    let shepherd = daemon.lock().homes.get(&root).cloned()?;
    shepherd.order(HomeOrder::Checkpoint { id, shelf }).then_some(())?;
    loop {
        let is_there = daemon.lock().homes.get(&root).is_some_and(|now| now.is(&shepherd));
        match tokio::time::timeout(LOOK_EVERY / 5, &mut told).await {
            Ok(outcome) => return outcome.ok(),
            Err(_) if is_there => {}
            Err(_) => return None,
        }
    }
}
