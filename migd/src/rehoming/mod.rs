//! Gives detached jobs other homes: `mosctl rehome` and `mosctl evacuate` (docs/internals/homes.md).
//!
//! ```mermaid
//! sequenceDiagram
//!     participant D as migckpt dump
//!     participant O as old home
//!     participant N as new home
//!     participant R as migckpt restore
//!     O->>N: Adopt(no image yet)
//!     D-->>O: ready (frozen and saved)
//!     O->>N: Adopt(image)
//!     R-->>N: ready (rebuilt)
//!     N->>R: go
//!     R-->>N: runs (it has taken the offer)
//!     N-->>O: Ok
//!     O->>D: go (end the originals)
//! ```

pub mod arriving;
mod leaving;
mod migckpt;

use crate::balancer::eviction;
use crate::cluster::load_gossip;
use crate::cluster::names::{self, Destination};
use crate::jobs::lookup;
use crate::node::users::Caller;
use crate::{Daemon, State};
use api::jobs::NewHome;
use api::{ApiError, Blocker, ErrorKind, NodeInfo, Response, error};
use checkpoint::inspect::tree;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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
    let mut moved = Vec::new();
    for number in numbers {
        let nodes = match &destination {
            Destination::Node(name) if *name == daemon.config.name => continue,
            Destination::Node(name) => vec![name.clone()],
            Destination::Best | Destination::Balance => candidates(&daemon.lock(), &moved),
        };
        moved.push(leaving::leave(daemon, number, nodes).await?);
    }
    Ok(Response::Rehomed { moved, staying: Vec::new() })
}

/// Carries out `mosctl evacuate` for this node.
pub async fn evacuate(daemon: &Arc<Daemon>) -> Result<Response, ApiError> {
    let guests = eviction::drain(daemon, None).await.err();
    load_gossip::refresh(daemon).await;
    let (mut moved, mut refused) = (Vec::new(), BTreeMap::new());
    // Users may start further jobs meanwhile.
    let mut tried = BTreeSet::new();
    while let Some(number) = living_jobs(daemon).into_keys().find(|number| tried.insert(*number)) {
        let nodes = candidates(&daemon.lock(), &moved);
        match leaving::leave(daemon, number, nodes).await {
            Ok(job) => moved.push(job),
            // The job has left, and may need its image: that must not be taken for success.
            Err(error) if error.kind == ErrorKind::NodeDown => return Err(error),
            Err(error) => drop(refused.insert(number, error.why)),
        }
    }
    let reason = |number| refused.get(&number).map_or("it has just begun", String::as_str).to_string();
    let jobs =
        living_jobs(daemon).into_iter().map(|(number, label)| (format!("job {label}"), reason(number)));
    let queued =
        (daemon.lock().own.queue_share().0 > 0).then(|| ("queue".into(), "jobs of it run here".into()));
    let staying = jobs.chain(queued).chain(guests.map(|error| ("guests".into(), error.to_string())));
    Ok(Response::Rehomed { moved, staying: staying.map(|(kind, what)| Blocker { kind, what }).collect() })
}

/// The labels of this home's jobs that have a process, by their numbers.
fn living_jobs(daemon: &Daemon) -> BTreeMap<u64, String> {
    let state = daemon.lock();
    let newborns = daemon.lineage.newborns(&state.jobs);
    let known = state.jobs.all().map(|one| (one.kept.pid, one.kept.pid));
    let living = known.chain(newborns).filter(|(pid, _)| tree::lives(*pid));
    living.filter_map(|(_, known)| state.jobs.job_of(known)).map(|job| (job.number, job.label())).collect()
}

/// The other nodes that are up, the least loaded first. No load shows the jobs yet that have just `moved`.
fn candidates(state: &State, moved: &[NewHome]) -> Vec<String> {
    let load = |node: &NodeInfo| {
        let arrived = moved.iter().filter(|job| job.home == node.name).count();
        node.load + arrived as f64 / node.cpus.max(0.01)
    };
    let mut nodes = state.nodes();
    nodes.retain(|node| node.state == "up" && node.name != state.own.name);
    nodes.sort_by(|one, other| load(one).total_cmp(&load(other)));
    nodes.into_iter().map(|node| node.name).collect()
}
