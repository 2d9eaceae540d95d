//! Answers the requests that other daemons make for their users.

use crate::Daemon;
use crate::api::forwarding::time_for;
use crate::api::{cluster_view, signals, verbs};
use crate::checkpoints::takeover;
use crate::cluster::protocol::Answer;
use crate::cluster::relay::{RelayRequest, pack};
use crate::node::users::{Asker, Caller};
use api::{MAX_TEXT, Request};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The most relayed requests of one node that are answered at a time: those that may wait for a move, and the others.
/// Together they stay below the questions that a connection takes before it holds up gossip.
const SLOW_AT_ONCE: usize = 4;
const QUICK_AT_ONCE: usize = 8;

/// The requests that are being answered, by node and by whether they are slow.
#[derive(Debug, Default)]
pub struct Relayed(Mutex<HashMap<(String, bool), Arc<Semaphore>>>);

impl Relayed {
    fn slots(&self, from: &str, is_slow: bool) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(if is_slow { SLOW_AT_ONCE } else { QUICK_AT_ONCE }));
        Arc::clone(self.0.lock().entry((from.to_string(), is_slow)).or_insert_with(new))
    }
}

/// Answers a [`Question::Relay`] of the node `from`.
pub async fn serve(daemon: &Arc<Daemon>, from: &str, json: &str) -> Answer {
    let Ok((asker, relayed)) = serde_json::from_str::<(Asker, RelayRequest)>(json) else {
        return Answer::refused("version", "the request is not known here");
    };
    let is_slow = matches!(
        relayed,
        RelayRequest::Request(
            Request::Migrate(_)
                | Request::Pin { .. }
                | Request::Signal { .. }
                | Request::Checkpoint { .. }
                | Request::Rehome { .. }
                | Request::Evacuate
        )
    );
    let Ok(_slot) = daemon.relayed.slots(from, is_slow).try_acquire_owned() else {
        return Answer::refused("policy", "it is busy with other requests of this node");
    };
    let caller = daemon.users.caller(&asker).await;
    let packed = match relayed {
        RelayRequest::Part => pack(&cluster_view::part(daemon, caller)),
        RelayRequest::Takeovers(told) => {
            takeover::hear(daemon, caller, told);
            pack(&())
        }
        // Guests run under their home's numbers, whatever names these have here.
        RelayRequest::SignalGuests { pids, signal } => {
            pack(&signals::to_guests(daemon, from, Caller { uid: asker.uid, pid: 0 }, &pids, signal).await)
        }
        RelayRequest::Request(request)
            if time_for(&request).is_some() && request.longest_text() <= MAX_TEXT =>
        {
            pack(&verbs::answer_once(daemon, caller, request).await)
        }
        RelayRequest::Request(_) => return Answer::refused("version", "the request is not relayed"),
    };
    packed
        .map_or_else(|| Answer::refused("policy", "its answer is too long to be passed on"), Answer::Relayed)
}
