//! Ranks that a launcher starts, and their streams.

use super::events::Event;
use super::link::{Link, Route};
use super::streams::{Feed, Sink};
use queue_api::step::{FromRanks, Step, ToRanks};
use queue_api::{Exit, Text};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::mpsc::{self, Receiver, Sender};

struct Input {
    link: Link,
    rank: u32,
    taken: Receiver<()>,
    is_in_flight: bool,
}

impl Input {
    fn await_taken(&mut self) -> io::Result<()> {
        let is_taken = !std::mem::take(&mut self.is_in_flight) || self.taken.recv().is_ok();
        if is_taken { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }
}

impl Write for Input {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.await_taken()?;
        self.link.send(ToRanks::Input(self.rank, Text(bytes.into())));
        self.is_in_flight = true;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.await_taken()
    }
}

impl Drop for Input {
    /// The end follows the last bytes when those are taken. A rank that takes none must not keep the end from the others.
    fn drop(&mut self) {
        let (link, end) = (self.link.clone(), ToRanks::InputEnds(self.rank));
        if !self.is_in_flight {
            return link.send(end);
        }
        let taken = std::mem::replace(&mut self.taken, mpsc::channel().1);
        std::thread::spawn(move || taken.recv().map(|()| link.send(end)));
    }
}

/// Starts the ranks of a step through a launcher. `sinks` and the returned feeds are in the order of its ranks.
pub fn start(route: Route, step: &Step, sinks: Vec<[Sink; 2]>, events: Sender<Event>) -> (Link, Vec<Feed>) {
    let (link, mut incoming) = Link::new(route, step.clone());
    let (mut running, mut feeds) = (BTreeMap::new(), Vec::<Feed>::new());
    for (&(rank, _), sinks) in step.ranks.iter().zip(sinks) {
        let (sender, taken) = mpsc::channel();
        running.insert(rank, (sinks, sender));
        feeds.push(Box::new(Input { link: link.clone(), rank, taken, is_in_flight: false }));
    }
    let node = step.node.clone();
    std::thread::spawn(move || {
        let (status, why) = loop {
            match incoming.next() {
                Ok(FromRanks::Output(rank, bytes)) => {
                    running.get_mut(&rank).into_iter().for_each(|it| it.0[0].take(&bytes.0))
                }
                Ok(FromRanks::Errors(rank, bytes)) => {
                    running.get_mut(&rank).into_iter().for_each(|it| it.0[1].take(&bytes.0))
                }
                Ok(FromRanks::Taken(rank)) => drop(running.get(&rank).map(|(_, taken)| taken.send(()))),
                Ok(FromRanks::Ended(rank, exit)) => {
                    running.remove(&rank);
                    if events.send(Event::Ended(rank, exit)).is_err() || running.is_empty() {
                        return;
                    }
                }
                Ok(FromRanks::Refused(why)) => break (1, why),
                Err(error) => break (api::LOST, error.to_string()),
            }
        };
        let ranks = running.into_keys().collect();
        let _ = events.send(Event::Failed(ranks, Exit::Code(status), format!("{node}: {why}")));
    });
    (link, feeds)
}
