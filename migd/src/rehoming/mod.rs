//! Gives detached jobs and those of the queue other homes: `mosctl rehome` and `mosctl evacuate` (docs/internals/homes.md).
//!
//! ```mermaid
//! sequenceDiagram
//!     participant O as old home
//!     participant S as migckpt hand-over
//!     participant R as migckpt restore
//!     participant N as new home
//!     O->>N: Adopt(token, terms), and the connections
//!     O->>S: connections, terms
//!     N->>R: connections, terms
//!     S->>R: rounds of memory
//!     S-->>O: frozen
//!     S->>R: last round, scratch, image
//!     O->>N: CatchUp, on NFS
//!     O->>S: it has no ties
//!     S->>R: offered
//!     R-->>S: runs (it has taken the offer)
//!     O->>N: Adopted(token)
//! ```

pub mod arriving;
pub mod caches;
mod detached;
mod migckpt;
pub mod queued;
pub mod rescue;
mod sending;

use crate::balancer::eviction;
use crate::cluster::load_gossip;
use crate::cluster::names::{self, Destination};
use crate::jobs::lookup;
use crate::node::users::Caller;
use crate::services::{floating, leases};
use crate::{Daemon, State};
use api::jobs::NewHome;
use api::{ApiError, Blocker, ErrorKind, NodeInfo, Response, error};
use checkpoint::inspect::tree;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::task::JoinSet;

/// How many jobs of `mosrun` change their homes at a time.
const AT_ONCE: usize = 16;

/// Carries out `mosctl rehome`.
pub async fn rehome(
    daemon: &Arc<Daemon>,
    caller: Caller,
    what: &str,
    to: &str,
) -> Result<Response, ApiError> {
    if !what.starts_with("job:") {
        let why = "a whole job gets another home";
        return Err(error(ErrorKind::Usage, format!("`{what}` names no job"), why, "write job:NAME"));
    }
    let pids = lookup::find_processes(daemon, caller, what)?;
    let numbers: BTreeSet<u64> = {
        let jobs = &daemon.lock().jobs;
        pids.into_iter().filter_map(|pid| Some(jobs.job_of(pid)?.number)).collect()
    };
    let destination = names::destination(&daemon.lock(), to)?;
    let (mut moved, mut chosen) = (Vec::new(), Vec::new());
    for number in numbers {
        let nodes = match &destination {
            Destination::Node(name) if *name == daemon.config.name => continue,
            Destination::Node(name) => vec![name.clone()],
            Destination::Best | Destination::Balance => candidates(&daemon.lock(), &chosen),
        };
        let job = detached::leave(daemon, number, nodes).await?;
        chosen.push(job.home.clone());
        moved.push(job);
    }
    Ok(Response::Rehomed { moved, staying: Vec::new() })
}

/// Carries out `mosctl evacuate` for this node.
pub async fn evacuate(daemon: &Arc<Daemon>) -> Result<Response, ApiError> {
    let guests = eviction::drain(daemon, None).await.err();
    // A client that hangs up changes nothing.
    let given = tokio::spawn(give_all_away(Arc::clone(daemon))).await;
    let (moved, staying) = given.map_err(|broken| {
        error(ErrorKind::Failed, "the node was not evacuated", broken.to_string(), "see the log of migd")
    })?;
    let staying = staying.into_iter().chain(guests.map(|error| ("guests".into(), error.to_string())));
    Ok(Response::Rehomed { moved, staying: staying.map(|(kind, what)| Blocker { kind, what }).collect() })
}

/// Evacuates a machine that shuts down. It is drained only as long as this daemon lives.
pub async fn before_shutdown(daemon: &Arc<Daemon>) {
    if !daemon.config.shared.is_empty() {
        daemon.lock().own.switch(|switches| switches.draining = true);
        daemon.load_now.notify_one();
        for (job, why) in give_all_away(Arc::clone(daemon)).await.1 {
            tracing::warn!(job, why, "it has got no other home");
        }
    }
}

/// Gives the jobs of this drained node other homes. Returns those that have got one, and the others with the reasons.
async fn give_all_away(daemon: Arc<Daemon>) -> (Vec<NewHome>, Vec<(String, String)>) {
    static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let (_turn, daemon) = (ONE_AT_A_TIME.lock().await, &daemon);
    load_gossip::refresh(daemon).await;
    let kept = floating::await_release(daemon).await.into_iter();
    let kept = kept.map(|ip| (format!("the address {ip} of a route"), "no other node takes it".to_string()));
    let (detached, (queued, staying)) = tokio::join!(give_detached_away(daemon), queued::evacuate(daemon));
    let Departures { mut moved, lost, refused } = detached;
    moved.extend(queued);
    let reason = |number| refused.get(&number).map_or("it has just begun", String::as_str).to_string();
    let jobs =
        living_jobs(daemon).into_iter().map(|(number, label)| (format!("job {label}"), reason(number)));
    let vote = leases::leave(daemon).await.err().map(|why| ("its vote".to_string(), why));
    (moved, jobs.chain(kept).chain(lost).chain(staying).chain(vote).collect())
}

/// What has become of the jobs that were to leave.
#[derive(Default)]
struct Departures {
    moved: Vec<NewHome>,
    /// Those that have left and may not run, with the reasons.
    lost: Vec<(String, String)>,
    /// The reasons why others stay, by their numbers.
    refused: BTreeMap<u64, String>,
}

/// Gives the jobs of `mosrun` other homes. They leave side by side, because a shutdown gives all of them only some seconds.
async fn give_detached_away(daemon: &Arc<Daemon>) -> Departures {
    let (mut departures, mut under_way) = (Departures::default(), JoinSet::new());
    let (mut tried, mut chosen) = (BTreeSet::new(), Vec::new());
    loop {
        // Users may start further jobs meanwhile.
        let fresh = living_jobs(daemon).into_iter().filter(|(number, _)| tried.insert(*number));
        for (number, label) in fresh.take(AT_ONCE - under_way.len()) {
            let (nodes, daemon) = (candidates(&daemon.lock(), &chosen), Arc::clone(daemon));
            chosen.extend(nodes.first().cloned());
            under_way.spawn(async move { (number, label, detached::leave(&daemon, number, nodes).await) });
        }
        match under_way.join_next().await {
            None => return departures,
            Some(Ok((.., Ok(job)))) => departures.moved.push(job),
            Some(Ok((_, label, Err(error)))) if error.kind == ErrorKind::NodeDown => departures
                .lost
                .push((format!("job {label}"), format!("it has left, and may not run: {}", error.why))),
            Some(Ok((number, _, Err(error)))) => drop(departures.refused.insert(number, error.why)),
            Some(Err(error)) => tracing::error!(%error, "a change of home has broken off"),
        }
    }
}

/// The labels of this home's jobs that have a process, by their numbers. Those of the queue are the launcher's.
fn living_jobs(daemon: &Daemon) -> BTreeMap<u64, String> {
    let state = daemon.lock();
    let newborns = daemon.lineage.newborns(&state.jobs);
    let known = state.jobs.all().map(|one| (one.kept.pid, one.kept.pid));
    let living = known.chain(newborns).filter(|(pid, _)| tree::lives(*pid));
    living
        .filter_map(|(_, known)| state.jobs.job_of(known))
        .filter(|job| job.quota.is_none())
        .map(|job| (job.number, job.label()))
        .collect()
}

/// The other nodes that are up, the least loaded first. `chosen` names a node once for each job that its load does not show yet.
fn candidates(state: &State, chosen: &[String]) -> Vec<String> {
    let load = |node: &NodeInfo| {
        let arrived = chosen.iter().filter(|name| **name == node.name).count();
        node.load + arrived as f64 / node.cpus.max(0.01)
    };
    let mut nodes = state.nodes();
    nodes.retain(|node| node.state == "up" && node.name != state.own.name);
    nodes.sort_by(|one, other| load(one).total_cmp(&load(other)));
    nodes.into_iter().map(|node| node.name).collect()
}
