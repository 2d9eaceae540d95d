//! Takes the checkpoints of spread jobs, whose processes have a shepherd each.
//!
//! The processes come home one by one, are saved together, and go back to their nodes. So the checkpoint is an ordinary one, with the
//! messages between them in their sockets. The job's [keeper](migration::keeper) starts it again after a loss.

use super::{LOOK_EVERY, take_one, take_together};
use crate::Daemon;
use crate::moves::homes::CheckpointOutcome;
use crate::moves::{self, Cause, Wish};
use checkpoint::cli::handover::runs_here;
use checkpoint::inspect::tree;
use migration::notice;
use migration::resources::checkpoints::Failures;
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::control::{Destination, Plan};

/// How often a job is looked at that has no checkpoint yet, and how long its start on another node waits for one.
const STARTS_EVERY: Duration = Duration::from_millis(10);
const FIRST_LIMIT: Duration = Duration::from_secs(10);

/// The pauses between attempts while the processes are at home. Their shepherds have their pipes for a moment after they have left the daemon.
const PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(250)];

/// Starts a task for each spread job with checkpoints that has none.
pub fn begin(daemon: &Arc<Daemon>) {
    let new = daemon.lock().jobs.take_unattended();
    new.into_iter().for_each(|job| drop(tokio::spawn(attend(Arc::clone(daemon), job))));
}

/// Waits until a new job may leave home.
pub async fn await_first(daemon: &Arc<Daemon>, pid: i32) {
    let (awaits, begun) = (|| daemon.lock().jobs.awaits_checkpoint(pid), Instant::now());
    begin(daemon);
    while awaits() && tree::lives(pid) && begun.elapsed() < FIRST_LIMIT {
        tokio::time::sleep(STARTS_EVERY).await;
    }
}

/// The first process of a job, and its plan. `None`: it has ended.
fn plan_of(daemon: &Daemon, job: u64) -> Option<(i32, Plan)> {
    let jobs = &daemon.lock().jobs;
    let first = jobs.job(job)?.first.0;
    Some((first, jobs.plan_of(first).filter(|_| jobs.gathered_with(first) == Some(first))?))
}

/// Takes the checkpoints of a job until it ends. The first one is due at once.
async fn attend(daemon: Arc<Daemon>, job: u64) {
    let (mut due, mut failures) = (Instant::now(), Failures::default());
    while let Some((pid, plan)) = plan_of(&daemon, job) {
        let is_starting =
            || daemon.lock().jobs.get(pid).is_some_and(|first| first.is_starting()) || !runs_here(pid);
        if Instant::now() < due || is_starting() {
            let left = due.saturating_duration_since(Instant::now());
            tokio::time::sleep(left.clamp(STARTS_EVERY, LOOK_EVERY)).await;
            continue;
        }
        moves::settled(&daemon, pid, moves::MOVE_LIMIT).await;
        let why = take_one(Arc::clone(&daemon), pid, pid, plan.destination).await.err();
        why.iter().for_each(|why| tracing::info!(pid, why, "no checkpoint"));
        if let Some(news) = failures.note(why.as_deref()).filter(|_| tree::lives(pid)) {
            let stderr = daemon.lock().jobs.spec_of(pid).and_then(|spec| spec.stderr);
            tokio::task::spawn_blocking(move || notice::tell(pid, stderr, &news));
        }
        due = Instant::now() + failures.pause(Duration::from_millis(plan.every_ms));
    }
}

/// Takes the checkpoint `id` of the job that begins with a process.
pub async fn take(daemon: &Arc<Daemon>, id: u64, first: i32, destination: Destination) -> CheckpointOutcome {
    let away = places_away(daemon, first)?;
    let send = |pid, to: &str| {
        moves::move_within(
            daemon,
            id,
            Wish::new(pid, to.into(), Cause::Checkpoint, moves::limit_for(daemon, pid)),
        )
    };
    let gather_and_take = async {
        for (pid, node) in &away {
            let came = send(*pid, &daemon.config.name).await;
            // A move of the first process ends the claim on it.
            daemon.lock().jobs.claim(first, id);
            if let Some(why) = came.err().filter(|_| tree::lives(*pid)) {
                return Err(format!("process {pid} has not come home from {node} for it: {why}"));
            }
        }
        for pause in PAUSES {
            match take_together(daemon, id, first, destination.clone()).await {
                Err(_) if tree::lives(first) => tokio::time::sleep(pause).await,
                outcome => return outcome,
            }
        }
        take_together(daemon, id, first, destination).await
    };
    let outcome = gather_and_take.await;
    outcome.iter().for_each(|_| daemon.lock().jobs.note_saved(first));
    for (pid, node) in away.iter().rev() {
        // The history tells why a process has stayed, and the balancer sees to it.
        let _ = send(*pid, node).await;
    }
    outcome
}

/// The processes of a job that have left home by themselves, parents first, with their nodes. Fails if they cannot all be at home.
fn places_away(daemon: &Daemon, first: i32) -> Result<Vec<(i32, String)>, String> {
    let state = daemon.lock();
    let mut away = state.jobs.family(first);
    away.retain(|&pid| !state.jobs.has_at_home(pid));
    let tops = state.jobs.tops(&away);
    let needed: u64 =
        tops.iter().filter_map(|&pid| state.jobs.move_load(pid)).map(|load| load.rss_bytes).sum();
    let available = state.own_info().mem_available_bytes;
    if needed > available {
        let (needed, available) = (needed >> 20, available >> 20);
        return Err(format!(
            "its processes would bring {needed} MiB home for it, where {available} MiB are free"
        ));
    }
    Ok(tops.into_iter().filter_map(|pid| Some((pid, state.jobs.get(pid)?.place.node().into()))).collect())
}
