//! A process that is at home again while its last host retains its memory. If it goes there again, it sends only what
//! has changed.
//!
//! Nothing traces or filters the process. Its pages are armed since it came home, which slows the first write to each
//! page a little. After a while, or when either node is short of memory, both sides give this up.

use super::peer::Host;
use super::{Home, How};
use crate::messages::control::TargetNode;
use crate::source::candidates::Candidate;
use crate::source::precopy::Followable;
use api::move_options::Manner;
use checkpoint::inspect::tree;
use checkpoint::live::{self, Identity};
use linux::userfaultfd::Tracking;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The last host of a process, and what the process has written since.
pub(super) struct Visited {
    host: Host,
    tracking: Tracking,
    /// The program that the process ran when it came home: another program has other memory.
    program: Identity,
    until: Instant,
}

impl Home {
    /// Remembers the host from which the process has come home, with its pages armed.
    pub(super) fn remember(&mut self, host: Host, tracking: Tracking, manner: Manner) {
        let pid = self.args.pid;
        host.link.set_patience(super::SILENCE_LIMIT);
        self.view.iter().for_each(|view| view.close_nodes());
        let until = Instant::now() + Duration::from_millis(manner.keep_ms);
        match Identity::of(pid) {
            Ok(program) => self.visited = Some(Visited { host, tracking, program, until }),
            // The process has ended already.
            Err(_) => host.link.close(),
        }
    }

    /// The host that retains the process' memory, if the process is to go there and can go as it came.
    pub(super) fn goes_back(
        &mut self,
        node: &TargetNode,
        how: How,
    ) -> Option<(Host, BTreeMap<i32, Followable>)> {
        let pid = self.args.pid;
        let Visited { host, tracking, program, .. } = self.visited.take()?;
        let is_same = host.name == node.name
            && !how.dry_run
            && !how.manner.stop
            && how.manner.keep_ms > 0
            && Candidate::at_home(pid).len() == 1
            && Identity::of(pid).is_ok_and(|now| now == program)
            && self.view.as_ref().is_some_and(|view| view.set_deputy(pid).is_ok());
        if is_same {
            return Some((host, BTreeMap::from([(pid, Followable { tracking, is_known: true })])));
        }
        live::disarm(pid, tracking);
        host.link.close();
        self.view = None;
        None
    }

    /// Whether the last host can be forgotten: its time is over, the process has ended, or memory is short.
    pub(super) fn attend_visited(&mut self) -> bool {
        let Some(visited) = &self.visited else { return false };
        let is_over = Instant::now() >= visited.until || !tree::lives(self.args.pid);
        is_over || self.keeping.room.is_gone(|| 0)
    }

    /// Forgets the last host, and disarms the process' pages.
    pub(super) fn forget_visited(&mut self) {
        if let Some(Visited { host, tracking, .. }) = self.visited.take() {
            host.link.close();
            live::disarm(self.args.pid, tracking);
        }
        self.view = None;
    }

    /// Whether a connection leads to the host that retains the process' memory.
    pub(super) fn was_at(&self, connection: u64) -> bool {
        self.visited.as_ref().is_some_and(|visited| visited.host.number == connection)
    }
}
