//! Requests that one daemon puts to another for a user: to look at the processes of that home, or to act on them.
//!
//! Requests travel as JSON in [`Question::Relay`], which is the form that the API has.
//!
//! A user is the same on two nodes if both number and name agree. Root is root everywhere: it holds the cluster key.

use super::names::{Caller, error};
use super::peers::{PeerError, Peers};
use super::protocol::{Answer, MAX_FRAME, Question};
use super::{Daemon, cluster_view, moves, sampler, signals, verbs, wills};
use api::{ApiError, ErrorKind, MAX_TEXT, Request, Response};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// The user id of a user who is not known here, and so owns nothing. No process can have it (setuid(2)).
pub const STRANGER: u32 = u32::MAX;
/// The limit of an answer before it is compressed, bytes.
const MAX_UNPACKED: usize = 16 << 20;
/// The most relayed requests of one node that are answered at a time: those that may wait for a move, and the others.
/// Together they stay below the questions that a connection takes before it holds up gossip.
const SLOW_AT_ONCE: usize = 4;
const QUICK_AT_ONCE: usize = 8;
/// How long the name of a user is used again, and how long a directory service may take to tell it.
const NAME_KEPT: Duration = Duration::from_secs(60);
const NAME_LIMIT: Duration = Duration::from_secs(1);

/// A request of one daemon to another.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Errand {
    /// Asks for the node's part of the cluster: a [`cluster_view::Part`].
    Part,
    /// A request of the API. The answer is a [`Response`].
    Request(Request),
    /// Signals the guests of one subtree. The answer is their PIDs at home.
    SignalGuests(signals::ToGuests),
    /// Tells of jobs that the node may take over. The answer is empty.
    Wills(Vec<api::Will>),
}

/// The user for whom a daemon asks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Asker {
    uid: u32,
    name: String,
}

/// The reason why an errand has no answer.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// The node may or may not have done the errand.
    #[error(transparent)]
    Silent(#[from] PeerError),
    /// The node has said no, or something that cannot be read.
    #[error("{0}")]
    Refused(String),
}

/// The names of users, and the requests that are being answered.
#[derive(Debug, Default)]
pub struct Relays {
    names: Mutex<HashMap<u32, (String, Instant)>>,
    seats: Mutex<HashMap<(String, bool), Arc<Semaphore>>>,
}

impl Relays {
    /// The user of this id. If the name cannot be had in time, other nodes take the user for a stranger.
    pub async fn asker(&self, uid: u32) -> Asker {
        Asker { uid, name: self.name(uid).await.unwrap_or_default() }
    }

    /// The name of a user of this node.
    pub async fn name(&self, uid: u32) -> Option<String> {
        let names = || self.names.lock();
        names().retain(|_, (_, at)| at.elapsed() < NAME_KEPT);
        if let Some((name, _)) = names().get(&uid) {
            return Some(name.clone());
        }
        let lookup = tokio::task::spawn_blocking(move || sampler::user_name(uid));
        let name = tokio::time::timeout(NAME_LIMIT, lookup).await.ok()?.ok()?;
        names().insert(uid, (name.clone(), Instant::now()));
        Some(name)
    }

    async fn caller(&self, asker: &Asker) -> Caller {
        let is_known = asker.uid == 0 || self.name(asker.uid).await.is_some_and(|name| name == asker.name);
        Caller { uid: if is_known { asker.uid } else { STRANGER }, pid: 0 }
    }

    fn seats(&self, from: &str, is_slow: bool) -> Arc<Semaphore> {
        let mut seats = self.seats.lock();
        let new = || Arc::new(Semaphore::new(if is_slow { SLOW_AT_ONCE } else { QUICK_AT_ONCE }));
        Arc::clone(seats.entry((from.to_string(), is_slow)).or_insert_with(new))
    }
}

/// Has the daemon at `address` do an errand.
pub async fn ask<T: DeserializeOwned>(
    peers: &Arc<Peers>,
    address: SocketAddr,
    asker: &Asker,
    errand: &Errand,
    limit: Duration,
) -> Result<T, RelayError> {
    let unreadable =
        |why: &dyn std::fmt::Display| RelayError::Refused(format!("its answer is not readable: {why}"));
    let json = serde_json::to_string(&(asker, errand)).map_err(|why| unreadable(&why))?;
    match peers.ask(address, Question::Relay { json }, limit).await? {
        Answer::Relayed(packed) => {
            let mut json = Vec::new();
            let reader = zstd::Decoder::with_buffer(packed.as_slice()).map_err(|why| unreadable(&why))?;
            let mut reader = std::io::Read::take(reader, MAX_UNPACKED as u64);
            std::io::copy(&mut reader, &mut json).map_err(|why| unreadable(&why))?;
            serde_json::from_slice(&json).map_err(|why| unreadable(&why))
        }
        Answer::Refused { reason, .. } => Err(RelayError::Refused(reason)),
        _ => Err(unreadable(&"it belongs to another question")),
    }
}

/// Answers a [`Question::Relay`] of the node `from`.
pub async fn serve(daemon: &Arc<Daemon>, from: &str, json: &str) -> Answer {
    let refused = |kind: &str, reason: &str| Answer::Refused { kind: kind.into(), reason: reason.into() };
    let Ok((asker, errand)) = serde_json::from_str::<(Asker, Errand)>(json) else {
        return refused("version", "the request is not known here");
    };
    let is_slow = matches!(
        errand,
        Errand::Request(
            Request::Migrate(_) | Request::Pin { .. } | Request::Signal { .. } | Request::Checkpoint { .. }
        )
    );
    let Ok(_seat) = daemon.relays.seats(from, is_slow).try_acquire_owned() else {
        return refused("policy", "it is busy with other requests of this node");
    };
    let caller = daemon.relays.caller(&asker).await;
    let packed = match errand {
        Errand::Part => pack(&cluster_view::part(daemon, caller)),
        Errand::Wills(told) => {
            wills::hear(daemon, caller, told);
            pack(&())
        }
        // Guests run under their home's numbers, whatever names these have here.
        Errand::SignalGuests(order) => {
            pack(&signals::to_guests(daemon, from, Caller { uid: asker.uid, pid: 0 }, order).await)
        }
        Errand::Request(request) if time_for(&request).is_some() && request.longest_text() <= MAX_TEXT => {
            pack(&verbs::answer_once(daemon, caller, request).await)
        }
        Errand::Request(_) => return refused("version", "the request is not relayed"),
    };
    packed.map_or_else(|| refused("policy", "its answer is too long to be passed on"), Answer::Relayed)
}

fn pack<T: Serialize>(value: &T) -> Option<Vec<u8>> {
    let json = serde_json::to_vec(value).ok().filter(|json| json.len() <= MAX_UNPACKED)?;
    // The frame has some bytes of its own.
    zstd::bulk::compress(&json, 1).ok().filter(|packed| packed.len() + 64 <= MAX_FRAME)
}

/// How long another node may take for a request; `None`: it is not one that is relayed.
fn time_for(request: &Request) -> Option<Duration> {
    const QUICK: Duration = Duration::from_secs(20);
    match request {
        // Home sets the limit of a move, by the job's memory. The wait also ends if that node goes down.
        Request::Migrate(_) | Request::Pin { .. } | Request::Checkpoint { .. } => {
            Some(Duration::from_secs(u32::MAX.into()))
        }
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
/// jobs, so these are never looked for elsewhere.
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
        | Request::Checkpoint { what, .. } => what,
        _ => return Ok(None),
    };
    let is_here = |name: &str| {
        let jobs = &daemon.lock().jobs;
        jobs.members(name).into_iter().any(|pid| caller.is_root() || jobs.owner_of(pid) == Some(caller.uid))
    };
    // A request that has come from another node goes no further.
    let name =
        what.strip_prefix("job:").filter(|name| caller.pid != 0 && api::is_job_name(name) && !is_here(name));
    let Some(name) = name else { return Ok(None) };
    let cluster = cluster_view::look(daemon, caller, Duration::ZERO).await;
    let own = cluster
        .snapshot
        .processes
        .iter()
        .filter(|one| one.job == name && (caller.is_root() || one.uid == caller.uid));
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
    let found = daemon.lock().node(node)?;
    Ok((found.name != daemon.config.name).then_some(found.name))
}

/// Has another node answer a request of the API.
pub async fn request(
    daemon: &Daemon,
    caller: Caller,
    node: &str,
    request: Request,
) -> Result<Response, ApiError> {
    let what = format!("node {node} has not answered the request");
    let address = moves::address_of(daemon, node, &what)?;
    let (limit, asker) = (time_for(&request).unwrap_or_default(), daemon.relays.asker(caller.uid).await);
    let errand = Errand::Request(request);
    let goes_down = async {
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if let Err(down) = moves::address_of(daemon, node, &what) {
                break down;
            }
        }
    };
    let answer = tokio::select! {
        answer = ask(&daemon.peers, address, &asker, &errand, limit) => answer,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_number_with_another_name_is_a_stranger() {
        let relays = Relays::default();
        relays.names.lock().insert(1000, ("ada".into(), Instant::now()));
        for (uid, name, wanted) in
            [(1000, "ada", 1000), (1000, "bob", STRANGER), (1000, "", STRANGER), (0, "", 0)]
        {
            assert_eq!(relays.caller(&Asker { uid, name: name.into() }).await.uid, wanted, "{name}");
        }
    }
}
