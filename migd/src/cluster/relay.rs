//! Requests that one daemon puts to another for a user: to look at the processes of that home, or to act on them.
//!
//! Requests travel as JSON in [`Question::Relay`], which is the form that the API has.

use super::peers::{PeerError, Peers};
use super::protocol::{Answer, MAX_FRAME, Question};
use crate::node::users::Asker;
use api::Request;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The limit of an answer before it is compressed, bytes.
const MAX_UNPACKED: usize = 16 << 20;

/// A request of one daemon to another.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RelayRequest {
    /// Asks for the node's part of the cluster: a `Part` of the cluster view.
    Part,
    /// A request of the API. The answer is a [`Response`].
    Request(Request),
    /// Signals the guests of one subtree, of which home knows `pids`. The answer is their PIDs at home.
    SignalGuests { pids: Vec<i32>, signal: i32 },
    /// Tells of jobs that the node may take over. The answer is empty.
    #[serde(rename = "wills")]
    Takeovers(Vec<api::TakeoverRecord>),
}

/// The reason why a request has no answer.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// The node may or may not have carried the request out.
    #[error(transparent)]
    Silent(#[from] PeerError),
    /// The node has said no, or something that cannot be read.
    #[error("{0}")]
    Refused(String),
}

/// Has the daemon at `address` carry out a request.
pub async fn ask<T: DeserializeOwned>(
    peers: &Arc<Peers>,
    address: SocketAddr,
    asker: &Asker,
    relayed: &RelayRequest,
    limit: Duration,
) -> Result<T, RelayError> {
    let unreadable =
        |why: &dyn std::fmt::Display| RelayError::Refused(format!("its answer is not readable: {why}"));
    let json = serde_json::to_string(&(asker, relayed)).map_err(|why| unreadable(&why))?;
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

/// Encodes an answer. `None`: it is too long.
pub fn pack<T: Serialize>(value: &T) -> Option<Vec<u8>> {
    let json = serde_json::to_vec(value).ok().filter(|json| json.len() <= MAX_UNPACKED)?;
    // The frame has some bytes of its own.
    zstd::bulk::compress(&json, 1).ok().filter(|packed| packed.len() + 64 <= MAX_FRAME)
}
