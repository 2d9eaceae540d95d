//! Passes a request about another home's process on to that home.

use super::{cluster_view, signals};
use crate::Daemon;
use crate::cluster::names;
use crate::cluster::relay::{self, RelayError, RelayRequest};
use crate::jobs::lookup;
use crate::node::users::Caller;
use api::{ApiError, ErrorKind, Request, Response, error};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long another node may take for a request; `None`: it is not one that is relayed.
pub fn time_for(request: &Request) -> Option<Duration> {
    const QUICK: Duration = Duration::from_secs(20);
    match request {
        // Home sets the limit of a move, by the job's memory. The wait also ends if that node goes down.
        Request::Migrate(_)
        | Request::Pin { .. }
        | Request::Checkpoint { .. }
        | Request::Rehome { .. }
        | Request::Evacuate => Some(Duration::from_secs(u32::MAX.into())),
        Request::Signal { .. } => Some(signals::SETTLE_LIMIT + QUICK),
        Request::Explain { .. }
        | Request::Unpin { .. }
        | Request::Why { .. }
        | Request::Jobs { .. }
        | Request::History { .. } => Some(QUICK),
        _ => None,
    }
}

/// The home of the job that a request names, if the caller has none of that name here. Each home has its own PIDs and numbers of
/// jobs that are not detached, so these are never looked for elsewhere.
pub async fn home_of_job(
    daemon: &Arc<Daemon>,
    caller: Caller,
    request: &Request,
) -> Result<Option<String>, ApiError> {
    let what = match request {
        Request::Migrate(request) => &request.what,
        Request::Explain { what, .. }
        | Request::Pin { what, .. }
        | Request::Unpin { what }
        | Request::Why { what }
        | Request::Rehome { what, .. }
        | Request::Checkpoint { what, .. } => what,
        _ => return Ok(None),
    };
    let is_here = |name: &str| {
        let is_own = |pid: &i32| caller.is_root() || daemon.lock().jobs.owner_of(*pid) == Some(caller.uid);
        let members = daemon.lock().jobs.members(name);
        // An earlier job of that name may have ended since the last look at `/proc`.
        members.into_iter().filter(is_own).any(|pid| lookup::living(daemon, pid).is_some())
    };
    // A request that has come from another node goes no further.
    let name = what
        .strip_prefix("job:")
        .filter(|name| caller.pid != 0 && api::jobs::is_known_everywhere(name) && !is_here(name));
    let Some(name) = name else { return Ok(None) };
    let cluster = cluster_view::look(daemon, caller, Duration::ZERO).await;
    let own = cluster
        .snapshot
        .processes
        .iter()
        .filter(|one| one.is_of(name) && (caller.is_root() || one.uid == caller.uid));
    let homes: BTreeSet<&str> = own.map(|one| one.home.as_str()).collect();
    if homes.len() > 1 {
        let why = format!("jobs of that name have their homes on {}", Vec::from_iter(homes).join(", "));
        return Err(error(
            ErrorKind::Usage,
            format!("it is not clear which {what} is meant"),
            why,
            "run the command there",
        ));
    }
    Ok(homes.first().map(|home| home.to_string()))
}

/// The name of the node that is to answer `request`, if it is not this one.
pub fn addressee(daemon: &Daemon, node: &str, request: &Request) -> Result<Option<String>, ApiError> {
    if time_for(request).is_none() {
        let (what, why) = ("the request was not passed on", "only requests about processes and jobs are");
        return Err(error(ErrorKind::Usage, what, why, "run the command on that node"));
    }
    names::other_node(&daemon.lock(), node)
}

/// Has another node answer a request of the API.
pub async fn request(
    daemon: &Daemon,
    caller: Caller,
    node: &str,
    request: Request,
) -> Result<Response, ApiError> {
    let what = format!("node {node} has not answered the request");
    let address = daemon.lock().members.address_of(node, &what)?;
    let (limit, asker) = (time_for(&request).unwrap_or_default(), daemon.users.asker(caller.uid).await);
    let relayed = RelayRequest::Request(request);
    let goes_down = async {
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if let Err(down) = daemon.lock().members.address_of(node, &what) {
                break down;
            }
        }
    };
    let answer = tokio::select! {
        answer = relay::ask(&daemon.peers, address, &asker, &relayed, limit) => answer,
        down = goes_down => return Err(down),
    };
    answer.map_err(|why| {
        let (kind, next) = match why {
            RelayError::Silent(_) => {
                (ErrorKind::NodeDown, "see `mosctl nodes`; is it up and reachable?".into())
            }
            RelayError::Refused(_) => (ErrorKind::Failed, format!("try again, or run the command on {node}")),
        };
        error(kind, what, why.to_string(), next)
    })
}
