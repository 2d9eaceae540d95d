//! The whole cluster, for all commands that show it.

use crate::output;
use api::client::Client;
use api::cluster::Cluster;
use api::{ApiError, ErrorKind, Request, Response, Snapshot};

/// Asks for the cluster as this node knows it.
pub fn snapshot(client: &mut Client) -> Result<Snapshot, ApiError> {
    match client.call(&Request::Snapshot)? {
        Response::Snapshot(snapshot) => Ok(snapshot),
        other => Err(output::unexpected(&other)),
    }
}

/// Asks for the processes and migrations of all homes.
pub fn look(client: &mut Client) -> Result<Cluster, ApiError> {
    match client.call(&Request::Cluster { interval_ms: None })? {
        Response::Cluster(cluster) => Ok(cluster),
        other => Err(output::unexpected(&other)),
    }
}

/// An error that names the nodes whose processes are missing, if there are any.
pub fn is_whole(cluster: &Cluster) -> Result<(), ApiError> {
    if cluster.unanswered.is_empty() {
        return Ok(());
    }
    let why: Vec<String> =
        cluster.unanswered.iter().map(|one| format!("{}: {}", one.node, one.why)).collect();
    let what = "the jobs of some nodes are missing";
    Err(output::error(ErrorKind::NodeDown, what, &why.join("; "), "see `mosctl nodes`, or run `mosps` there"))
}
