//! The [direct paths](crate::mirror::direct) of a sandbox: their tunnel, and the times at which they are looked at.

use super::network::Network;
use crate::mirror::direct::{Tunnel, Underlay};
use crate::mirror::packets::Id;
use crate::mirror::pump::Poller;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

#[derive(Default)]
pub struct Paths {
    /// The first pairing makes the tunnel. `Some(None)`: this node cannot have one.
    tunnel: Option<Option<Tunnel>>,
    /// The mirrors that are paired, each with the time of its next step.
    due: HashMap<Id, Instant>,
    /// The guests are about to be frozen, or are.
    pub are_suspended: bool,
    /// A guest uses locks. A message on a path could overtake the end of one.
    pub are_forbidden: bool,
    /// No peer will answer any more.
    pub is_home_lost: bool,
}

impl Paths {
    /// Makes the tunnel, unless that was tried before.
    pub fn prepare(&mut self, network: Arc<Network>, poller: &Arc<Poller>, underlay: Underlay) {
        self.tunnel.get_or_insert_with(|| {
            let made = Tunnel::make(network, Arc::clone(poller), underlay);
            made.inspect_err(|error| tracing::info!(%error, "no direct paths: the connections of a job pass through its home")).ok()
        });
    }

    pub fn tunnel(&mut self) -> Option<&mut Tunnel> {
        self.tunnel.as_mut()?.as_mut()
    }

    pub fn ids(&self) -> Vec<Id> {
        self.due.keys().copied().collect()
    }

    pub fn is_empty(&self) -> bool {
        self.due.is_empty()
    }

    /// Sets the time of a path's next step. `None`: the mirror has no path.
    pub fn plan(&mut self, id: Id, due: Option<Instant>) {
        match due {
            Some(due) => _ = self.due.insert(id, due),
            None => {
                self.due.remove(&id);
                self.tunnel().into_iter().for_each(|tunnel| tunnel.remove(id));
            }
        }
    }

    pub fn due(&self, now: Instant) -> Vec<Id> {
        self.due.iter().filter(|(_, due)| **due <= now).map(|(&id, _)| id).collect()
    }

    pub fn next_turn(&self) -> Option<Instant> {
        self.due.values().min().copied()
    }

    /// Forgets all paths. The next guests find the tunnel.
    pub fn cleared(mut self) -> Paths {
        self.ids().into_iter().for_each(|id| self.plan(id, None));
        Paths { tunnel: self.tunnel, ..Paths::default() }
    }
}
