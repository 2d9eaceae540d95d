//! The mirrors of a move that is under way. Most are made while the job still runs, which shortens its freeze.

use super::mirror::Mirror;
use super::network::Network;
use crate::mirror::options::{is, set_number};
use crate::mirror::packets::{Description, Ends, Id, Stage};
use checkpoint::inspect::parallel;
use linux::socket;
use nix::errno::Errno;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// The most mirrors that one turn makes. The link's thread waits meanwhile.
const IN_A_TURN: usize = 32;

/// The ports of the sockets that come along. A mirror that is there before them could be in their way.
#[derive(Default)]
pub struct Ports {
    pub all: HashSet<u16>,
    /// The ports of sockets without `SO_REUSEADDR`.
    pub exclusive: HashSet<u16>,
}

#[derive(Default)]
pub struct Expected {
    /// The connections that the job had before its freeze.
    unmade: Vec<Ends>,
    ready: HashMap<Ends, (OwnedFd, Mirror)>,
    /// The connections that it has in the freeze.
    pub described: HashMap<Id, Description>,
    /// Their sockets that can be completed while the processes are rebuilt, and those that must wait for the guests' listeners.
    early: Vec<Incomplete>,
    late: Vec<Incomplete>,
    /// The first error of the early ones.
    pub failure: Option<Errno>,
}

/// The socket of a guest that is not yet as home has described it, with its mirror if that was ready.
struct Incomplete {
    id: Id,
    socket: Arc<OwnedFd>,
    ready: Option<Mirror>,
}

/// A guest's socket, and the result of making it a mirror.
pub type Completed = (Id, Arc<OwnedFd>, Result<Mirror, Errno>);

impl Expected {
    pub fn add(&mut self, ends: Ends) {
        // The other end of another connection may come along, and need the same addresses.
        if ends.leads_out() {
            self.unmade.push(ends);
        }
    }

    pub fn has_work(&self) -> bool {
        !self.unmade.is_empty() || !self.early.is_empty()
    }

    /// `None`: the sandbox has no network for mirrors. The move will say why.
    pub fn make_some(&mut self, network: Option<&Network>) {
        let make = |ends: Ends| {
            let socket = network?.socket(ends.family, libc::SOCK_STREAM).ok()?;
            let mirror = Mirror::connect(network?, socket.as_fd(), Some(ends), Stage::Open).ok()?;
            set_number(socket.as_fd(), libc::SOL_SOCKET, libc::SO_REUSEADDR, 1);
            (!mirror.has_other_names).then_some((ends, (socket, mirror)))
        };
        self.ready.extend(self.unmade.drain(self.unmade.len().saturating_sub(IN_A_TURN)..).filter_map(make));
    }

    /// The sockets for those of these handles that home has described. The caller is in the sandbox's network.
    pub fn sockets(&mut self, ids: &[Id], ports: &Ports) -> Result<Vec<(Id, Arc<OwnedFd>)>, Errno> {
        let mut ready = std::mem::take(&mut self.ready);
        (self.unmade, self.early, self.late, self.failure) = Default::default();
        ready.retain(|ends, _| {
            !ports.all.contains(&ends.peer.port()) && !ports.exclusive.contains(&ends.local.port())
        });
        let mut sockets = Vec::new();
        for (&id, description) in ids.iter().filter_map(|id| Some((id, self.described.get(id)?))) {
            let ends = description.ends.filter(|_| matches!(description.stage, Stage::Open | Stage::Shut));
            let (socket, ready) = match ends.and_then(|ends| ready.remove(&ends)) {
                Some((socket, mirror)) => (socket, Some(mirror)),
                None => {
                    (socket::make(description.family(), libc::SOCK_STREAM | libc::SOCK_NONBLOCK, 0)?, None)
                }
            };
            let is_in_way =
                !shares_port(description) && ends.is_some_and(|it| ports.all.contains(&it.local.port()));
            let socket = Arc::new(socket);
            sockets.push((id, Arc::clone(&socket)));
            if ready.is_some() && !is_in_way { &mut self.early } else { &mut self.late }.push(Incomplete {
                id,
                socket,
                ready,
            });
        }
        Ok(sockets)
    }

    /// Completes some of the early sockets.
    pub fn complete_some(&mut self, network: &Network) -> Vec<Completed> {
        let some = self.early.split_off(self.early.len().saturating_sub(IN_A_TURN));
        some.into_iter().map(|one| self.complete(network, one)).collect()
    }

    /// Completes all that are left.
    pub fn complete_all(mut self, network: &Network) -> Vec<Completed> {
        let left = Vec::from_iter(self.early.drain(..).chain(self.late.drain(..)).map(Some).map(Mutex::new));
        let complete = |one: &Mutex<Option<Incomplete>>| Some(self.complete(network, one.lock().take()?));
        parallel::over(&Vec::from_iter(&left), complete).into_iter().flatten().collect()
    }

    /// Makes a socket what home has described.
    fn complete(&self, network: &Network, Incomplete { id, socket, ready }: Incomplete) -> Completed {
        let mirror = self.described.get(&id).ok_or(Errno::ENOENT).and_then(|description| {
            if ready.is_some() && !shares_port(description) {
                set_number(socket.as_fd(), libc::SOL_SOCKET, libc::SO_REUSEADDR, 0);
            }
            let connect = || Mirror::connect(network, socket.as_fd(), description.ends, description.stage);
            ready.map_or_else(connect, Ok)?.liken(socket.as_fd(), description)
        });
        (id, socket, mirror)
    }
}

fn shares_port(description: &Description) -> bool {
    description.options.iter().any(|one| is(one, libc::SOL_SOCKET, libc::SO_REUSEADDR))
}
