//! The old home's part for the jobs of the queue. Its server chooses their homes.

use super::sending::{Failure, Sending};
use crate::Daemon;
use crate::cluster::protocol::Adoptee;
use crate::moves::home_shepherds;
use api::jobs::NewHome;
use checkpoint::inspect::tree;
use queue::{Departure, Listed, NO_OTHER_NODE, Runs};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use wire::control::Owner;

/// How many jobs change their homes at a time, and how many nodes are tried for one.
const AT_ONCE: usize = 4;
const MOST_NODES: usize = 4;
/// How long the server may take to write down that runs have left or ended.
const WRITTEN_WITHIN: Duration = Duration::from_secs(30);
/// How long the copy of a service may wait for its turn to start elsewhere, beyond the time for its transfers.
const REPLACED_WITHIN: Duration = Duration::from_mins(2);
/// How long the server may take to hear that a node is open again, as in a rolling reboot.
const HEARD_WITHIN: Duration = Duration::from_millis(2500);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Gives all jobs of this drained node's launcher other homes. Returns those that have got one, and the others with the reasons.
pub async fn evacuate(daemon: &Arc<Daemon>) -> (Vec<NewHome>, Vec<(String, String)>) {
    let Some(runs) = daemon.queue.get().map(|gateway| gateway.runs()) else { return Default::default() };
    let (mut moved, mut lost, mut tried, mut refused) =
        (Vec::new(), Vec::new(), BTreeSet::new(), BTreeMap::new());
    let (mut under_way, mut busy_at) = (JoinSet::new(), Instant::now());
    let heard = busy_at + HEARD_WITHIN;
    let label = |run: &Listed| format!("{} of the queue", run.task);
    loop {
        let listed = match runs.list().await {
            Ok(listed) => listed,
            Err(error) => {
                return (moved, vec![("the queue".into(), format!("its launcher does not answer: {error}"))]);
            }
        };
        let fresh = listed.iter().filter(|run| !run.has_ended && tried.insert(run.serial));
        for run in fresh.take(AT_ONCE - under_way.len()) {
            let (daemon, runs, serial, job) = (Arc::clone(daemon), runs.clone(), run.serial, label(run));
            under_way
                .spawn(async move { (serial, job, leave_or_replace(&daemon, &runs, serial, heard).await) });
        }
        if let Some(done) = under_way.join_next().await {
            match done {
                Ok((_, job, Ok((home, freeze_ms)))) => {
                    tracing::info!(job, home, freeze_ms, "it has another home");
                    moved.push(NewHome { job, home, freeze_ms });
                }
                Ok((_, job, Err(Failure::Unheard(why)))) => {
                    lost.push((format!("job {job}"), format!("it has left, and may not run: {why}")))
                }
                Ok((serial, _, Err(Failure::Tied(why) | Failure::Refused(why)))) => {
                    drop(refused.insert(serial, why))
                }
                Err(error) => tracing::error!(%error, "a change of home has broken off"),
            }
            busy_at = Instant::now();
            continue;
        }
        let reason = |run: &Listed| refused.get(&run.serial).filter(|_| !run.has_ended).cloned();
        if listed.iter().all(|run| reason(run).is_some()) || busy_at.elapsed() > WRITTEN_WITHIN {
            let unwritten = || "the queue's server has not taken note of its end here".into();
            lost.extend(
                listed
                    .iter()
                    .map(|run| (format!("job {}", label(run)), reason(run).unwrap_or_else(unwritten))),
            );
            return (moved, lost);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Gives the copy of a service a home that suits it better, if it can move.
pub async fn rebalance(daemon: &Arc<Daemon>, serial: u64) {
    let Some(runs) = daemon.queue.get().map(|gateway| gateway.runs()) else { return };
    match leave(daemon, &runs, serial).await {
        Ok((home, freeze_ms)) => tracing::info!(home, freeze_ms, "the copy of a service has another home"),
        Err(Failure::Tied(why) | Failure::Refused(why) | Failure::Unheard(why)) => {
            tracing::info!(why, "the copy of a service has not got another home")
        }
    }
}

/// Like [`leave`], but it waits for an open node until `heard`. The copy of a service that cannot move is ended, and starts elsewhere.
async fn leave_or_replace(
    daemon: &Arc<Daemon>,
    runs: &Runs,
    serial: u64,
    heard: Instant,
) -> Result<(String, Option<f64>), Failure> {
    let outcome = loop {
        match leave(daemon, runs, serial).await {
            Err(Failure::Tied(why)) if why.starts_with(NO_OTHER_NODE) && Instant::now() < heard => {
                tokio::time::sleep(5 * LOOK_EVERY).await
            }
            outcome => break outcome,
        }
    };
    if let Err(Failure::Tied(why) | Failure::Refused(why)) = &outcome {
        tracing::info!(why, "a job of the queue cannot move");
        let _ =
            tokio::time::timeout(REPLACED_WITHIN + daemon.config.queue.transfer_limit, runs.replace(serial))
                .await;
    }
    outcome
}

/// Returns the new home of a run, and for how long it has stood still.
async fn leave(daemon: &Arc<Daemon>, runs: &Runs, serial: u64) -> Result<(String, Option<f64>), Failure> {
    let (mut refusers, mut refusals) = (Vec::new(), Vec::new());
    while refusers.len() < MOST_NODES {
        let (Departure { node, pid, owner, folder, arrival }, hold) =
            match runs.leave(serial, &refusers).await {
                Ok(held) => held,
                Err(why) if refusals.is_empty() => return Err(why.into()),
                Err(_) => break,
            };
        let owner = Owner { uid: owner.uid, gid: owner.gid, groups: owner.groups };
        let (adoptee, near) = (Adoptee::Queued(arrival), vec![folder.into()]);
        let port =
            runs.processes().await.into_iter().find(|run| run.pids.contains(&pid)).and_then(|run| run.port);
        let sending = Sending { daemon: Arc::clone(daemon), owner, first: pid, adoptee, near, port };
        // The daemon knows a run that has been a guest.
        let known = daemon.lock().jobs.job_of(pid).map(|job| job.number);
        let outcome = async {
            sending.check_ties().await?;
            home_shepherds::end_shepherds(daemon, &tree::descendants(pid)).await;
            sending.hand_over(&node).await
        };
        match outcome.await {
            Ok(freeze_ms) => {
                known.into_iter().for_each(|number| daemon.lock().forget_job(number));
                return Ok((node, freeze_ms));
            }
            Err(Failure::Refused(why)) => refusals.push(why),
            Err(Failure::Tied(why)) => {
                hold.stays().await;
                return Err(why.into());
            }
            Err(unheard) => return Err(unheard),
        }
        hold.stays().await;
        refusers.push(node);
    }
    Err(Failure::Refused(refusals.join("; ")))
}
