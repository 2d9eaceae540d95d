//! The requests about the place of a process: `migrate`, `explain`, `pin`, `unpin` and `why`.

use super::answers::{Answered, Answers};
use crate::cluster::names::{self, Destination};
use crate::jobs::{lookup, registry};
use crate::moves::{self, Cause, Moving, Wish};
use crate::node::users::Caller;
use crate::start::binding;
use crate::{Daemon, balancer};
use api::{ApiError, ErrorKind, Explanation, MigrateRequest, MigrationInfo, Response, error};
use checkpoint::inspect::tree;
use migration::preflight;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often progress is told.
pub const PROGRESS_EVERY: Duration = Duration::from_millis(200);
/// The most moves that one request has under way. A node lets only so many guests be on their way to it.
const MOVES_AT_ONCE: usize = 16;

/// The reasons why processes of a job were not moved.
#[derive(Default)]
struct Failed {
    first: Option<ApiError>,
    /// The reason for a process that has ended meanwhile. It is told only if there is nothing else to tell.
    end: Option<ApiError>,
}

impl Failed {
    fn add(&mut self, pid: i32, failure: ApiError) {
        if tree::lives(pid) {
            self.first.get_or_insert(failure);
            return;
        }
        let what = format!("process {pid} was not moved");
        self.end.get_or_insert_with(|| error(ErrorKind::Failed, what, "it has ended", "see `mosps`"));
    }
}

pub async fn migrate(
    daemon: &Arc<Daemon>,
    caller: Caller,
    request: MigrateRequest,
    answers: &Answers,
) -> Answered {
    let pids = lookup::find_processes(daemon, caller, &request.what)?;
    let pids = lookup::movers(daemon, &pids);
    let destination = names::destination(&daemon.lock(), &request.to)?;
    // The moves share the link.
    let usual = || {
        pids.iter().map(|&pid| moves::limit_for(daemon, pid) - moves::MOVE_LIMIT).sum::<Duration>()
            + moves::MOVE_LIMIT
    };
    let limit = request.timeout_ms.map_or_else(usual, Duration::from_millis);
    let mut moving: Vec<(i32, u64, Moving)> = Vec::new();
    let mut failed = Failed::default();
    for pid in pids {
        let Some(to) = node_for(daemon, pid, &destination) else { continue };
        let wish =
            Wish { pid, to, cause: Cause::User, dry_run: request.dry_run, manner: request.manner, limit };
        if let Err(error) = binding::allows(&daemon.lock(), pid, &wish.to) {
            failed.add(pid, error);
            continue;
        }
        moves::settled(daemon, pid, limit).await;
        while moving.iter().filter(|(_, _, ends)| !ends.is_finished()).count() >= MOVES_AT_ONCE {
            tokio::time::sleep(PROGRESS_EVERY / 10).await;
        }
        match moves::begin(daemon, wish) {
            Ok((id, ends)) => moving.push((pid, id, ends)),
            Err(error) => failed.add(pid, error),
        }
    }
    if request.no_wait {
        return match failed.first.or(failed.end) {
            Some(error) if moving.is_empty() => Err(error),
            _ => Ok(Response::Done),
        };
    }
    let mut reports: Vec<MigrationInfo> = Vec::new();
    for (pid, id, ends) in moving {
        match finish(daemon, id, ends, Some((answers, request.progress)), limit).await {
            // The move of an ancestor has taken the process along.
            Ok(report)
                if reports.iter().any(|earlier| (earlier.pid, &earlier.to) == (report.pid, &report.to)) => {}
            Ok(report) => {
                let was_pinned = daemon.lock().jobs.get(pid).is_some_and(|one| one.kept.locked);
                reports.push(MigrationInfo { was_pinned, ..report });
            }
            Err(error) => failed.add(pid, error),
        }
    }
    match failed.first.or(failed.end.filter(|_| reports.is_empty())) {
        // Some processes of the job could not move. The others have moved, and the client is told the reason.
        Some(error) => Err(error),
        None => Ok(Response::Migrated { reports }),
    }
}

fn node_for(daemon: &Daemon, pid: i32, destination: &Destination) -> Option<String> {
    match destination {
        Destination::Node(name) => Some(name.clone()),
        Destination::Best => balancer::best(&daemon.lock(), pid, true),
        Destination::Balance => balancer::wanted(&daemon.lock(), pid),
    }
}

/// Waits for the end of a move. If the time limit is over or the client has hung up, waits only until the process runs
/// at its target. It may still miss a part of its memory then, and there may be no end in sight for that.
async fn finish(
    daemon: &Daemon,
    id: u64,
    mut ends: Moving,
    client: Option<(&Answers, bool)>,
    limit: Duration,
) -> Result<MigrationInfo, ApiError> {
    let (begun, mut called_off) = (Instant::now(), false);
    loop {
        if let Ok(ended) = tokio::time::timeout(PROGRESS_EVERY, &mut ends).await {
            return ended.map_err(|why| {
                error(ErrorKind::Failed, "the migration broke off", why.to_string(), "see the log of migd")
            })?;
        }
        if client.is_some_and(|(answers, _)| answers.has_hung_up())
            && !std::mem::replace(&mut called_off, true)
        {
            daemon.lock().moves.call_off(id);
        }
        let flight = daemon.lock().moves.get(id).map(|flight| (flight.has_arrived(), flight.report()));
        match (flight, client) {
            (Some((true, info)), _) if called_off || begun.elapsed() >= limit => return Ok(info),
            (Some((_, info)), Some((answers, true))) => {
                answers.send(Response::Progress(info)).await;
            }
            _ => {}
        }
    }
}

pub async fn explain(daemon: &Arc<Daemon>, caller: Caller, what: &str, to: &str) -> Answered {
    let pids = lookup::find_processes(daemon, caller, what)?;
    let destination = names::destination(&daemon.lock(), to)?;
    let Some(pid) = lookup::movers(daemon, &pids).first().copied() else {
        return Err(error(ErrorKind::Failed, format!("there is no {what}"), "it has ended", "see `mosps`"));
    };
    let to = node_for(daemon, pid, &destination).unwrap_or_else(|| daemon.config.name.clone());
    let away = {
        let state = daemon.lock();
        let process = state.jobs.get(pid).filter(|p| p.place.node() != daemon.config.name);
        process.map(|process| {
            let pids = state.jobs.together(process.place.root().unwrap_or(pid));
            let all = pids.iter().filter_map(|pid| state.jobs.get(*pid));
            (all.map(|process| process.memory.own_bytes()).sum::<u64>(), pids)
        })
    };
    let at_home = away.is_none();
    // A guest was checked for blockers when it left home. What it has got since, it has got on its host.
    let mut explanation = match away {
        Some((bytes, pids)) => Explanation {
            pid,
            pids,
            to,
            blockers: Vec::new(),
            next: String::new(),
            predicted_bytes: bytes,
            predicted_ms: preflight::predicted_ms(bytes),
            predicted_freeze_ms: preflight::predicted_freeze_ms(bytes),
        },
        None => {
            let found = moves::look(daemon, pid, &to).await?.explanation;
            let bytes = daemon.lock().jobs.move_load(pid).unwrap_or_default().once(found.predicted_bytes);
            Explanation { predicted_bytes: bytes, predicted_ms: preflight::predicted_ms(bytes), ..found }
        }
    };
    if at_home && let Some(process) = daemon.lock().jobs.get_mut(pid) {
        let words: Vec<&str> = explanation.blockers.iter().map(|blocker| blocker.what.as_str()).collect();
        process.holds.set_blocker((!words.is_empty()).then(|| words.join("; ")));
    }
    if explanation.blockers.is_empty()
        && let Some(unmet) = moves::unmet_by(daemon, pid, &explanation.to).await
    {
        (explanation.blockers, explanation.next) = (unmet.blockers, unmet.next);
    }
    Ok(Response::Explain(explanation))
}

pub async fn pin(daemon: &Arc<Daemon>, caller: Caller, what: &str, node: Option<&str>) -> Answered {
    let pids = lookup::find_processes(daemon, caller, what)?;
    let to = node.map(|node| names::destination(&daemon.lock(), node)).transpose()?;
    let tops = lookup::movers(daemon, &pids);
    // The pin comes first, so that the balancer does not take a process away in between.
    let changed = daemon.lock().jobs.set_pins(&pids, is_job(what), true);
    daemon.registry.save_soon();
    let (mut failed, mut has_moved) = (Failed::default(), false);
    for pid in tops {
        let Some(to) = to.as_ref().and_then(|to| node_for(daemon, pid, to)) else { continue };
        let limit = moves::limit_for(daemon, pid);
        moves::settled(daemon, pid, limit).await;
        let moved = match moves::begin(daemon, Wish::new(pid, to, Cause::User, limit)) {
            Ok((id, ends)) => finish(daemon, id, ends, None, limit).await,
            Err(error) => Err(error),
        };
        match moved {
            Ok(_) => has_moved = true,
            Err(error) => failed.add(pid, error),
        }
        if failed.first.is_some() {
            break;
        }
    }
    let failure = failed.first.or(failed.end.filter(|_| !has_moved));
    if failure.is_some() {
        daemon.lock().jobs.take_pins_back(&pids, &changed);
    }
    registry::save_now(daemon, false).await;
    failure.map_or(Ok(Response::Done), Err)
}

/// Whether a user has named a whole job.
fn is_job(what: &str) -> bool {
    what.starts_with("job:")
}

pub async fn unpin(daemon: &Arc<Daemon>, caller: Caller, what: &str) -> Answered {
    let pids = lookup::find_processes(daemon, caller, what)?;
    daemon.lock().jobs.set_pins(&pids, is_job(what), false);
    registry::save_now(daemon, false).await;
    daemon.policy_now.notify_one();
    Ok(Response::Done)
}

pub fn why(daemon: &Daemon, caller: Caller, what: &str) -> Answered {
    let pids = lookup::find_processes(daemon, caller, what)?;
    let state = daemon.lock();
    let Some(&pid) = pids.first().filter(|pid| state.jobs.has(**pid)) else {
        return Err(error(ErrorKind::Failed, format!("there is no {what}"), "it has ended", "see `mosps`"));
    };
    let mut report = balancer::why(&state, pid);
    drop(state);
    // The balancer knows of these only once it has tried a move.
    let family = checkpoint::inspect::tree::descendants(pid);
    for blocker in
        migration::preflight::confinement::blockers(&family, &crate::moves::prepare::node_groups(daemon))
    {
        if !report.reason.contains(&blocker.what) {
            report.reason += &format!("; it cannot leave home: {}", blocker.what);
        }
    }
    Ok(Response::Why(report))
}
