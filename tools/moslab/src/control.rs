//! Orders to a lab's supervisor: one JSON line over its socket, and one back: `null`, or why the order was not carried out.

use super::place::Place;
use super::state::LabState;
use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Longest line in either direction.
const MAX_LINE: u64 = 1 << 20;
/// Limit of the wait for an answer. The supervisor does one thing at a time, and a restart waits for a daemon.
const ANSWER_PATIENCE: Duration = Duration::from_mins(2);

/// An order to the supervisor.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "snake_case")]
pub enum Order {
    /// Kill everything in a node at once, as a power cut would.
    Kill {
        /// Name, number or address of the node.
        node: String,
    },
    /// Cut these nodes off from the rest (not from each other).
    Partition {
        /// Names, numbers or addresses of the nodes.
        nodes: Vec<String>,
    },
    /// Undo all partitions.
    Heal,
    /// Bring a node up again with its files. A running node is killed first.
    Restart {
        /// Name, number or address of the node.
        node: String,
        /// Restart only the daemon, with SIGKILL. Everything else in the node stays.
        daemon_only: bool,
    },
    /// End the lab.
    Down,
}

/// Gives an order and waits until it has been carried out.
pub fn order(place: &Place, order: &Order) -> Result<()> {
    LabState::of_running(place)?;
    let stream = UnixStream::connect(place.control_socket())
        .with_context(|| format!("the keeper of lab {:?} cannot be reached", place.name()))?;
    stream.set_read_timeout(Some(ANSWER_PATIENCE))?;
    write_line(&stream, order)?;
    let failure: Option<String> = read_line(&stream).context("the lab's keeper did not answer")?;
    failure.map_or(Ok(()), |why| bail!("{why}"))
}

/// Sends one line.
pub fn write_line<T: Serialize>(mut stream: &UnixStream, value: &T) -> Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(stream.write_all(&line)?)
}

/// Receives one line.
pub fn read_line<T: for<'a> Deserialize<'a>>(stream: &UnixStream) -> Result<T> {
    let mut line = Vec::new();
    BufReader::new(stream.take(MAX_LINE)).read_until(b'\n', &mut line)?;
    Ok(serde_json::from_slice(&line)?)
}
