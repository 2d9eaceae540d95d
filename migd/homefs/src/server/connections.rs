//! The hosts that are connected. There are two during a move from host to host.

use super::delegations::Delegations;
use crate::proto::{self, ToHost, Wire};
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub struct Connection {
    pub id: u64,
    wire: Arc<dyn Wire>,
    is_alive: AtomicBool,
    pub(super) delegations: Delegations,
    /// Each [`Work`](super::Work) of this host has a share in this.
    pub(super) works: Arc<()>,
}

impl Connection {
    pub fn send(&self, message: &ToHost) {
        self.send_frame(proto::encode(message, &[]), true);
    }

    /// Sends a frame. Unless it `is_awaited`, it may wait for the next ones.
    pub fn send_frame(&self, frame: Vec<u8>, is_awaited: bool) {
        if self.is_alive.load(Ordering::SeqCst)
            && let Err(error) = if is_awaited { self.wire.send(frame) } else { self.wire.send_soon(frame) }
        {
            tracing::debug!(%error, "a message to a host was lost");
        }
    }
}

#[derive(Default)]
pub struct Connections {
    all: RwLock<Vec<Arc<Connection>>>,
    last: AtomicU64,
}

impl Connections {
    pub fn add(&self, wire: Arc<dyn Wire>) -> u64 {
        let id = self.last.fetch_add(1, Ordering::SeqCst) + 1;
        let connection = Connection {
            id,
            wire,
            is_alive: true.into(),
            delegations: Delegations::new(),
            works: Arc::default(),
        };
        self.all.write().push(Arc::new(connection));
        id
    }

    pub fn get(&self, id: u64) -> Option<Arc<Connection>> {
        self.all.read().iter().find(|connection| connection.id == id).cloned()
    }

    pub fn all(&self) -> Vec<Arc<Connection>> {
        self.all.read().clone()
    }

    /// Removes a connection. Nothing is sent on it from here on.
    pub fn remove(&self, id: u64) -> Option<Arc<Connection>> {
        let removed = self.all.write().extract_if(.., |connection| connection.id == id).next()?;
        removed.is_alive.store(false, Ordering::SeqCst);
        Some(removed)
    }

    /// Sends a message to all hosts, and returns their number.
    pub fn tell(&self, message: &ToHost) -> usize {
        let all = self.all();
        all.iter().for_each(|connection| connection.send(message));
        all.len()
    }
}
