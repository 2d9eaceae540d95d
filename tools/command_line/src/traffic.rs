//! Asks the daemon about the traffic of jobs, and writes its answers as tables.

use crate::{output, quantity};
use api::traffic::{Ask, Told, Traffic};
use api::{ApiError, ErrorKind};
use queue_api::frame;
use std::io::{self, BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// The parts of an answer.
pub struct Answer(pub BufReader<UnixStream>);

fn lost(error: &io::Error) -> ApiError {
    output::error(
        ErrorKind::NodeDown,
        "the daemon has not told of the traffic",
        &error.to_string(),
        "see `mosctl status`",
    )
}

impl Answer {
    /// Asks the daemon at `socket` (see [`api::client::socket_path`]).
    pub fn to(socket: Option<&Path>, ask: &Ask) -> Result<Answer, ApiError> {
        // That client waits for a daemon that restarts, and says what to do about a missing one.
        api::client::Client::connect(socket)?.call(&api::Request::Hello)?;
        let stream = UnixStream::connect(api::traffic::socket_beside(&api::client::socket_path(socket)));
        let stream = stream.and_then(|stream| frame::write(&stream, ask).map(|()| stream));
        stream.map(|stream| Answer(BufReader::new(stream))).map_err(|error| lost(&error))
    }
}

impl Iterator for Answer {
    type Item = Result<Told, ApiError>;

    fn next(&mut self) -> Option<Self::Item> {
        let is_over = self.0.fill_buf().is_ok_and(|bytes| bytes.is_empty());
        (!is_over).then(|| frame::read(&mut self.0).map_err(|error| lost(&error)))
    }
}

/// The flows of this home's jobs, or of all.
pub fn flows(socket: Option<&Path>, of_cluster: bool) -> Result<Traffic, ApiError> {
    let mut traffic = Traffic::default();
    Answer::to(socket, &Ask::Flows { of_cluster })?
        .try_for_each(|told| told.map(|told| traffic.add(told)))?;
    Ok(traffic)
}

/// A rate of bytes.
pub fn rate(bytes_per_sec: u64) -> String {
    format!("{}/s", quantity::bytes(bytes_per_sec))
}

/// The busiest talkers, at most so many.
pub fn talkers(traffic: &Traffic, most: usize) -> String {
    let row = |one: api::traffic::Talker| {
        vec![
            one.job,
            one.peer,
            one.protocol,
            one.flows.to_string(),
            quantity::bytes(one.bytes),
            rate(one.bytes_per_sec),
        ]
    };
    let rows = Vec::from_iter(traffic.top_talkers(most).into_iter().map(row));
    output::table(&["JOB", "PEER", "PROTOCOL", " FLOWS", " BYTES", " RATE"], &rows)
}

/// The traffic between nodes.
pub fn links(traffic: &Traffic) -> String {
    let mut links = traffic.links.clone();
    links.sort_by(|one, other| (&one.from, &one.to).cmp(&(&other.from, &other.to)));
    let row = |one: api::traffic::Link| {
        vec![
            one.from,
            one.to,
            one.connections.to_string(),
            quantity::bytes(one.sent_bytes),
            rate(one.sent_bytes_per_sec),
        ]
    };
    output::table(
        &["FROM", "TO", " CONNECTIONS", " BYTES", " RATE"],
        &Vec::from_iter(links.into_iter().map(row)),
    )
}
