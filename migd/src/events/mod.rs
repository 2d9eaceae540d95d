//! The node's events: the latest ones in memory, a stream for each listener, and the sums for the metrics.

pub mod hook;

use crate::node::switches::Switches;
use crate::node::unix_ms;
use api::MigrationInfo;
use api::events::Event;
use api::jobs::JobInfo;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::broadcast;
use web::metrics::Tally;

/// The most events that are remembered, and that may wait for a listener.
const LIMIT: usize = 4096;

/// The events since the daemon's start.
#[derive(Debug)]
pub struct Events {
    node: String,
    latest: VecDeque<Arc<Event>>,
    listeners: broadcast::Sender<Arc<Event>>,
    tally: Tally,
}

impl Events {
    /// No events yet, on the node of this name.
    pub fn new(node: &str) -> Events {
        let listeners = broadcast::channel(LIMIT).0;
        Events { node: node.into(), latest: VecDeque::new(), listeners, tally: Tally::default() }
    }

    fn add(&mut self, kind: &str, text: String, details: Event) {
        let event =
            Event { event: kind.into(), unix_ms: unix_ms(), node: self.node.clone(), text, ..details };
        self.tally.count(&event);
        let event = Arc::new(event);
        if self.latest.len() == LIMIT {
            self.latest.pop_front();
        }
        self.latest.push_back(Arc::clone(&event));
        // An error only says that nobody listens.
        let _ = self.listeners.send(event);
    }

    /// The events from now on.
    pub fn listen(&self) -> broadcast::Receiver<Arc<Event>> {
        self.listeners.subscribe()
    }

    /// The sums of all events.
    pub fn tally(&self) -> Tally {
        self.tally.clone()
    }

    /// The events at and after this time, oldest first.
    pub fn since(&self, unix_ms: u64) -> Vec<Arc<Event>> {
        self.latest.iter().filter(|event| event.unix_ms >= unix_ms).cloned().collect()
    }

    /// The newest `count` events, newest first, without their jobs and moves. Every user may read the rest.
    pub fn headlines(&self, count: usize) -> Vec<Event> {
        let newest = self.latest.iter().rev().take(count);
        newest.map(|event| Event { job: None, migration: None, ..Event::clone(event) }).collect()
    }

    /// Tells that a job has started.
    pub fn job_started(&mut self, job: JobInfo) {
        let text = format!("job {} started: {}", job.job, api::program_of(&job.command));
        self.add("job_started", text, Event { job: Some(job), ..Event::default() });
    }

    /// Tells that the last process of a job has ended.
    pub fn job_ended(&mut self, job: JobInfo) {
        let how = match (job.state.as_str(), job.signal, job.status) {
            ("lost", ..) => "was lost".to_string(),
            (_, Some(signal), _) => format!("was ended by {}", signal_name(signal)),
            (_, None, Some(status)) => format!("ended with status {status}"),
            (_, None, None) => "ended".to_string(),
        };
        self.add("job_ended", format!("job {} {how}", job.job), Event { job: Some(job), ..Event::default() });
    }

    /// Tells that a user had the daemon send a signal.
    pub fn signalled(&mut self, what: &str, signal: i32, uid: u32) {
        let text = format!("{what} got {} from uid {uid}", signal_name(signal));
        self.add("job_signalled", text, Event::default());
    }

    /// Tells of a move that has ended, or of the loss of a process.
    pub fn moved(&mut self, migration: &MigrationInfo) {
        let MigrationInfo { pid, job, from, to, freeze_ms, cause, .. } = migration;
        let who = format!("process {pid} of job {job}");
        // The reason of a failure may name the owner's files, so it is not in the text.
        let (kind, text) = match migration.phase.as_str() {
            "done" => {
                ("moved", format!("{who} moved from {from} to {to} ({cause}), frozen {freeze_ms:.1} ms"))
            }
            "lost" => ("process_lost", format!("{who} was lost")),
            "restarted" => {
                ("process_restarted", format!("{who} was lost on {from}, and goes on from a checkpoint"))
            }
            _ => ("move_failed", format!("{who} was not moved from {from} to {to} ({cause})")),
        };
        self.add(kind, text, Event { migration: Some(migration.clone()), ..Event::default() });
    }

    /// Tells of each switch that has turned.
    pub fn switched(&mut self, before: Switches, now: Switches) {
        let positions = |all: Switches| [all.stay, all.lstay, all.block, all.quiet, all.draining];
        let turned = positions(before).into_iter().zip(positions(now));
        for (name, (was, is)) in ["stay", "lstay", "block", "quiet", "drain"].into_iter().zip(turned) {
            if was != is {
                let text = format!("{name} is {} on {}", if is { "on" } else { "off" }, self.node);
                self.add("switch", text, Event::default());
            }
        }
    }

    /// Tells which nodes have come and gone, from the names of those that were not down before and are not now.
    pub fn members_changed(&mut self, before: &BTreeSet<String>, now: &BTreeSet<String>) {
        for (kind, word, names) in
            [("node_up", "up", now.difference(before)), ("node_down", "down", before.difference(now))]
        {
            for name in names {
                self.add(
                    kind,
                    format!("{name} is {word}"),
                    Event { peer: Some(name.clone()), ..Event::default() },
                );
            }
        }
    }
}

fn signal_name(signal: i32) -> String {
    nix::sys::signal::Signal::try_from(signal)
        .map_or_else(|_| format!("signal {signal}"), |known| known.to_string())
}
