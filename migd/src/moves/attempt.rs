//! Has a shepherd carry out a move, and tries again where that may help.

use super::flights::Flight;
use super::home_shepherds::{self, be_let_go, replace_outdated};
use super::prepare::prepare;
use super::{Cause, Wish, gather, vacancies};
use crate::Daemon;
use api::move_options::Manner;
use api::{ApiError, ErrorKind, error};
use checkpoint::deputy::WITNESS_NAME;
use checkpoint::inspect::tree;
use linux::proc::status::Status;
use migration::record;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use wire::control::{HomeOrder, MoveFigures};

/// How long after its time limit a shepherd may take to say that it has reached it.
const GRACE: Duration = Duration::from_secs(15);
/// How long a shepherd may take to report the end of a move that was called off. This is longer than it waits for a
/// target of which nobody knows whether it runs.
const CALL_OFF_LIMIT: Duration = Duration::from_mins(1);

/// Tries a move that somebody has asked for. A descriptor that blocks only the frozen processes is mostly a connection
/// between them that is just being made or closed, so a quick move is tried again. The balancer comes again by itself.
/// Any move is tried again whose processes have changed after the target had made ready for them.
pub async fn attempts(
    daemon: &Arc<Daemon>,
    id: u64,
    root: i32,
    wish: &Wish,
) -> Result<MoveFigures, ApiError> {
    const MOST: u32 = 5;
    const WITHIN: Duration = Duration::from_secs(2);
    let (begun, mut made) = (Instant::now(), 0);
    loop {
        let was_restless = is_restless(daemon, id);
        let result = attempt(daemon, id, root, wish).await;
        made += 1;
        let was_frozen = daemon.lock().moves.flight(id, root).is_some_and(Flight::end_attempt);
        if is_restless(daemon, id) && !was_restless {
            continue;
        }
        let may_pass = result.as_ref().is_err_and(|error| {
            error.kind == ErrorKind::NotMigratable
                && error.blockers.iter().all(|blocker| blocker.kind == "fd")
        });
        if !(was_frozen && may_pass && wish.cause.is_asked_for())
            || made >= MOST
            || begun.elapsed() > WITHIN.min(wish.limit)
        {
            return result;
        }
    }
}

fn is_restless(daemon: &Daemon, id: u64) -> bool {
    daemon.lock().moves.get(id).is_some_and(|flight| flight.is_restless())
}

async fn attempt(daemon: &Arc<Daemon>, id: u64, root: i32, wish: &Wish) -> Result<MoveFigures, ApiError> {
    let what = format!("process {} was not moved to {}", wish.pid, wish.to);
    let homewards = wish.to == daemon.config.name;
    if !homewards {
        replace_outdated(daemon, root, wish.pid, &what).await?;
    }
    if !homewards && wish.cause == Cause::User && !wish.dry_run {
        Box::pin(gather(daemon, id, wish)).await;
    }
    let (target, is_plain) = if homewards { None } else { Some(prepare(daemon, wish, &what).await?) }.unzip();
    if !homewards {
        be_let_go(daemon, root).await;
    }
    let failed = |why: String| {
        error(ErrorKind::Failed, what.clone(), why, "it runs on where it was; see the log of migd")
    };
    let timeout_ms = wish.limit.as_millis() as u64;
    let manner = {
        let settings = &daemon.lock().settings.balancer;
        let (bytes_per_sec, keep_ms) = (settings.migration_bandwidth, settings.keep_memory_ms);
        Manner { bytes_per_sec, keep_ms, ..wish.manner }
    };
    let (dry_run, is_restless, is_plain) = (wish.dry_run, is_restless(daemon, id), is_plain == Some(true));
    let relatives = daemon.lock().jobs.relatives(wish.pid);
    let job = daemon.lock().jobs.get(wish.pid).map(|process| process.kept.job);
    let is_whole_job = !daemon.config.shared.is_empty() && is_whole_job(daemon, wish.pid);
    let is_client = daemon.lock().jobs.is_client(wish.pid);
    let order = HomeOrder::Move {
        id,
        target,
        dry_run,
        manner,
        timeout_ms,
        is_restless,
        is_plain,
        relatives,
        job,
        is_whole_job,
        is_client,
        is_asked_for: wish.cause.is_asked_for(),
    };
    // A shepherd that has just brought the process home is still there, and ends before it reads the order. Then
    // another one is started.
    const SHEPHERDS: usize = 3;
    let unstarted = |error| failed(format!("its shepherd does not start: {error}"));
    if wish.cause == Cause::Placement && wish.manner.stop {
        vacancies::give_shepherd(daemon, root, &wish.to, id).await.map_err(unstarted)?;
    }
    for _ in 0..SHEPHERDS {
        home_shepherds::ensure_home(daemon, root).await.map_err(unstarted)?;
        let (tell, told) = oneshot::channel();
        let is_taken = {
            let mut state = daemon.lock();
            let shepherd = state.homes.get(root).cloned();
            state.moves.flight(id, root).is_some_and(|flight| flight.hand_over(shepherd, order.clone(), tell))
        };
        if !is_taken {
            continue;
        }
        match outcome_of(daemon, id, wish.limit, told).await {
            Some(Ok(outcome)) => return outcome,
            Some(Err(_)) if !daemon.lock().moves.get(id).is_some_and(|flight| flight.is_taken_up()) => {}
            Some(Err(_)) if was_away(daemon, root) => {
                let why = "its home shepherd was killed while it was away";
                return Err(error(ErrorKind::Failed, what, why, "it is ended with that: start it again"));
            }
            Some(Err(_)) => return Err(failed("its shepherd ended before it was done".into())),
            None => {
                let why = "its shepherd does not say what has become of it";
                return Err(error(ErrorKind::Failed, what, why, "see `mosps`: it may have moved"));
            }
        }
    }
    Err(failed("its shepherd has ended".into()))
}

/// Whether a process whose shepherd has ended was away, by the record of its last commit.
fn was_away(daemon: &Daemon, root: i32) -> bool {
    let record = record::read(&record::path(&daemon.config.run_dir, root));
    record.is_some_and(|record| record.refilling || record.node != daemon.config.name)
}

/// Waits for a shepherd's report of a move. The shepherd knows the time limit, and reports by then or shortly after. A
/// process that runs at its target already may take longer, until the rest of its memory has come.
async fn outcome_of<T>(
    daemon: &Daemon,
    id: u64,
    limit: Duration,
    mut told: oneshot::Receiver<T>,
) -> Option<Result<T, oneshot::error::RecvError>> {
    if let Ok(outcome) = tokio::time::timeout(limit + GRACE, &mut told).await {
        return Some(outcome);
    }
    daemon.lock().moves.call_off(id);
    let mut last = Instant::now();
    while last.elapsed() < CALL_OFF_LIMIT {
        if let Ok(outcome) = tokio::time::timeout(Duration::from_secs(1), &mut told).await {
            return Some(outcome);
        }
        if daemon.lock().moves.get(id).is_some_and(|flight| flight.has_arrived()) {
            last = Instant::now();
        }
    }
    None
}

/// Whether all processes of a job descend from `root` at this moment. The daemon's own figures may be a second old.
pub fn is_whole_job(daemon: &Daemon, root: i32) -> bool {
    let (known, newborns): (Vec<i32>, Vec<i32>) = {
        let jobs = &daemon.lock().jobs;
        let is_its = |pid| jobs.job_of(pid).map(|job| job.number) == jobs.job_of(root).map(|job| job.number);
        let newborns = daemon.lineage.newborns(jobs).into_iter().filter(|(_, known)| is_its(*known));
        (
            jobs.all().map(|one| one.kept.pid).filter(|pid| is_its(*pid)).collect(),
            newborns.map(|(pid, _)| pid).collect(),
        )
    };
    // A witness descends from a job, and is no part of it. Its shepherd traces it until it has its name.
    let is_free = |pid: &i32| Status::read(*pid).is_ok_and(|status| status.decimal("TracerPid") == Some(0));
    let is_jobs = |pid| linux::proc::text(pid, "comm").is_ok_and(|name| name.trim_end() != WITNESS_NAME);
    let family = tree::descendants(root);
    let mut all = known.into_iter().chain(newborns.into_iter().filter(is_free));
    // The parent of a restored job only waits for it.
    let is_restorer = migration::preflight::is_restorer;
    all.all(|pid| {
        family.contains(&pid) || !is_jobs(pid) || is_restorer(pid) || !checkpoint::tracee::goes_on(pid)
    })
}
