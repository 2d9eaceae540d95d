//! The checks before a move: blockers at home, and the consent of both nodes.

use super::{Cause, Wish, talks, vacancies};
use crate::cluster::names;
use crate::cluster::protocol::{Answer, Coming, Declared, Question};
use crate::guests::admission::{self, needs};
use crate::{Daemon, shepherds};
use api::{ApiError, Blocker, ErrorKind, error};
use checkpoint::inspect::tree;
use linux::control_groups::Limits;
use migration::preflight::confinement;
use migration::preflight::containers::{behind_restorers, holds_container};
use migration::preflight::limits::{self, NodeGroups};
use migration::preflight::{self, Look};
use std::sync::Arc;
use std::time::Duration;
use wire::control::TargetNode;

/// How long the target's daemon may take to answer.
const ASK_LIMIT: Duration = Duration::from_secs(6);

/// Looks for blockers, and asks the target whether it takes the process. With the target comes [`Look::is_plain`].
pub async fn prepare(daemon: &Arc<Daemon>, wish: &Wish, what: &str) -> Result<(TargetNode, bool), ApiError> {
    let address = daemon.lock().members.address_of(&wish.to, what)?;
    let (from, load, worked_ms, wanted, is_named) = {
        let state = daemon.lock();
        let Some(process) = state.jobs.get(wish.pid) else {
            return Err(error(ErrorKind::Failed, what, "it has ended", "nothing; see `mosps`"));
        };
        let load = state.jobs.move_load(wish.pid).unwrap_or_default();
        let spec = state.jobs.spec_of(wish.pid);
        let wanted = spec.and_then(|spec| spec.mem_bytes).unwrap_or(0);
        let is_named =
            wish.cause == Cause::User || spec.is_some_and(|spec| names::is_named(&state, spec, &wish.to));
        (process.place.node().to_string(), load, process.cpu.total_ms(), wanted, is_named)
    };
    let (mut bytes, mut unmapped, mut is_plain) = (load.apart_bytes, 0, false);
    // The shepherd of a vacant sandbox looks by itself, while the host works. A blocker costs that sandbox.
    let is_left_to_shepherd = wish.cause == Cause::Placement
        && wish.manner.stop
        && vacancies::is_vacant(daemon, wish.pid, &wish.to);
    if from == daemon.config.name && !is_left_to_shepherd {
        let found = look(daemon, wish.pid, &wish.to).await?;
        (bytes, is_plain) = (found.explanation.predicted_bytes, found.is_plain);
        if !found.explanation.blockers.is_empty() {
            if daemon.lock().jobs.checkpointed_with(wish.pid).is_some() && holds_container(wish.pid) {
                let why =
                    "a job with checkpoints moves as a whole, and the runtime of its container cannot move";
                return Err(error(
                    ErrorKind::Refused,
                    what,
                    why,
                    "start it without -A: a container gets no checkpoints",
                ));
            }
            return Err(not_migratable(what, found.explanation.blockers));
        }
        if !is_plain {
            let pid = wish.pid;
            let count = move || crate::balancer::eviction::unmapped_bytes(&tree::descendants(pid));
            unmapped = tokio::task::spawn_blocking(count).await.unwrap_or(0);
        }
        if matches!(wish.cause, Cause::Balancer | Cause::Placement) {
            talks::check(daemon.units, &found)
                .await
                .map_err(|blocker| not_migratable(what, vec![blocker]))?;
        }
    }
    if is_left_to_shepherd {
        let blockers = confinement::blockers(&tree::descendants(wish.pid), &node_groups(daemon));
        if !blockers.is_empty() {
            return Err(not_migratable(what, blockers));
        }
    }
    let limits = limits_of(daemon, wish.pid, from == daemon.config.name)
        .map_err(|one| not_migratable(what, vec![one]))?;
    let needs = needs::of(daemon, wish.pid).await;
    let needs = needs.map_err(|why| error(ErrorKind::Failed, what, why, "try again"))?;
    let (token, users): ([u8; 16], _) =
        (rand::random(), needs.accounts.iter().map(|account| account.uid).collect());
    let (job, quota) = daemon.lock().jobs.job_of(wish.pid).map_or((0, None), |job| (job.number, job.quota));
    let coming = Coming {
        token,
        home: daemon.config.name.clone(),
        pid: wish.pid,
        // The memory that the owner has declared counts before the process uses it.
        bytes: (bytes + unmapped).max(wanted),
        declared: Declared { job, bytes: wanted, quota },
        worked_ms,
        needs,
        is_named,
        by_balancer: wish.cause == Cause::Balancer,
    };
    if wish.cause == Cause::Balancer {
        may_leave(daemon, &from, what).await?;
    }
    let ask = |coming| daemon.peers.ask(address, Question::PrepareGuest(Box::new(coming)), ASK_LIMIT);
    let mut answer = ask(coming.clone()).await;
    let least = (load.once(bytes) + unmapped).max(wanted);
    let is_too_large = matches!(&answer, Ok(Answer::Refused { kind, .. }) if kind == admission::LIMITED);
    if is_too_large && least < coming.bytes && !wish.manner.stop {
        answer = ask(Coming { bytes: least, ..coming }).await;
    }
    if let Ok(answer @ Answer::Refused { kind, reason }) = &answer
        && let Some(unmet) = needs::unmet(what, &wish.to, answer)
    {
        if kind == needs::CPU {
            daemon.lock().policy.node_is_unfit(&wish.to, reason);
        }
        return Err(unmet);
    }
    let strangers = match answer {
        Ok(Answer::Fits { strangers }) => strangers,
        Ok(Answer::Refused { reason, .. }) => {
            let why = format!("node {} refuses it: {reason}", wish.to);
            return Err(error(ErrorKind::Refused, what, why, "name another node, or wait"));
        }
        Ok(_) => {
            return Err(error(
                ErrorKind::Failed,
                what,
                "its target's answer makes no sense",
                "see the log of migd",
            ));
        }
        Err(why) => {
            let next = "see `mosctl nodes`; is it up and reachable?";
            let silent = || error(ErrorKind::NodeDown, what, format!("node {}: {why}", wish.to), next);
            return Err(daemon.peers.troubles.other_version(&wish.to).unwrap_or_else(silent));
        }
    };
    let (name, address) = (wish.to.clone(), address.to_string());
    Ok((TargetNode { name, address, token: shepherds::hex(&token), users, strangers, limits }, is_plain))
}

pub fn node_groups(daemon: &Daemon) -> NodeGroups {
    NodeGroups { guests: daemon.config.guest_group.clone(), queue: daemon.config.job_group.clone() }
}

/// The limits that a subtree takes along. They are noted when it leaves home, as it has to come back if they change.
fn limits_of(daemon: &Daemon, pid: i32, is_at_home: bool) -> Result<Limits, Blocker> {
    if !is_at_home {
        let state = daemon.lock();
        let root = state.jobs.get(pid).and_then(|process| process.place.root());
        return Ok(state
            .jobs
            .get(root.unwrap_or(pid))
            .map(|process| process.kept.limits)
            .unwrap_or_default());
    }
    let pids = tree::descendants(behind_restorers(pid));
    let limits = limits::of(&pids, &node_groups(daemon))
        .map_err(|what| Blocker { kind: confinement::LIMIT.into(), what })?;
    if let Some(process) = daemon.lock().jobs.get_mut(pid) {
        process.kept.limits = limits;
    }
    Ok(limits)
}

/// The error of a move to this node, if the node says that it does not meet the needs of the process.
pub async fn unmet_by(daemon: &Arc<Daemon>, pid: i32, node: &str) -> Option<ApiError> {
    let address = daemon.lock().members.address_of(node, "").ok().filter(|_| node != daemon.config.name)?;
    let question = Question::Fits(needs::of(daemon, pid).await.ok()?);
    needs::unmet("", node, &daemon.peers.ask(address, question, ASK_LIMIT).await.ok()?)
}

/// Asks the node that a process is to leave by the balancer's choice. That node lets one home at a time
/// change its load.
async fn may_leave(daemon: &Arc<Daemon>, from: &str, what: &str) -> Result<(), ApiError> {
    let answer = match from == daemon.config.name {
        true => admission::may_change_load(daemon, from),
        false => {
            let address = daemon.lock().members.address_of(from, what)?;
            let asked = daemon.peers.ask(address, Question::MayLeave, ASK_LIMIT).await;
            asked.unwrap_or(Answer::Ok)
        }
    };
    match answer {
        Answer::Refused { reason, .. } => {
            let why = format!("node {from}: {reason}");
            Err(error(ErrorKind::Refused, what, why, "nothing; the balancer tries again"))
        }
        _ => Ok(()),
    }
}

fn not_migratable(what: &str, blockers: Vec<Blocker>) -> ApiError {
    let why = blockers.iter().map(|blocker| blocker.what.as_str()).collect::<Vec<_>>().join("; ");
    ApiError {
        kind: ErrorKind::NotMigratable,
        what: what.into(),
        why,
        next: format!("{}; it was not stopped", preflight::advice(&blockers)),
        blockers,
    }
}

/// Finds the blockers of a process at home, and predicts the cost of a move. Nothing is stopped.
pub async fn look(daemon: &Daemon, pid: i32, to: &str) -> Result<Look, ApiError> {
    let (name, relatives) = (to.to_string(), daemon.lock().jobs.relatives(pid));
    let groups = node_groups(daemon);
    let explain = move || preflight::explain(pid, &name, &relatives, &groups);
    let looked = tokio::task::spawn_blocking(explain).await;
    let what = format!("process {pid} could not be looked at");
    match looked {
        Ok(Ok(mut look)) => {
            let found = &mut look.explanation;
            // A shepherd that takes a checkpoint lets go before it begins a move.
            if daemon.lock().jobs.has_checkpoints_at_home(pid) {
                found.blockers.retain(|one| !tree::tracer_in(&one.what).is_some_and(shepherds::is_of_a_home));
                found.next = preflight::advice(&found.blockers);
            }
            Ok(look)
        }
        Ok(Err(why)) => Err(error(ErrorKind::Failed, what, why.to_string(), "see `mosps`")),
        Err(why) => Err(error(ErrorKind::Failed, what, why.to_string(), "a bug: see the log of migd")),
    }
}
