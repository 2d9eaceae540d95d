//! The mirrors of a move that is under way. Most are made while the job still runs, which shortens its freeze.

use super::mirror::Mirror;
use super::network::Network;
use crate::mirror::options::set_number;
use crate::mirror::packets::{Description, Ends, Id, Stage};
use checkpoint::inspect::parallel;
use linux::socket;
use nix::errno::Errno;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, OwnedFd};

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
    /// The connections that it has in the freeze, and their mirrors that were ready.
    pub described: HashMap<Id, Description>,
    taken: Mutex<HashMap<Id, Mirror>>,
    /// Whether all real sockets are fit for their mirrors. `None`: home is still looking at them, and their options are missing.
    pub verdict: Option<bool>,
}

impl Expected {
    pub fn add(&mut self, ends: Ends) {
        // The other end of such a connection may come along, and need the same addresses.
        if ends.peer.ip() != ends.local.ip() && !ends.peer.ip().is_loopback() {
            self.unmade.push(ends);
        }
    }

    pub fn has_work(&self) -> bool {
        !self.unmade.is_empty()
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
    pub fn sockets(&mut self, ids: &[Id], ports: &Ports) -> Result<Vec<(Id, OwnedFd)>, Errno> {
        let mut ready = std::mem::take(&mut self.ready);
        self.unmade.clear();
        ready.retain(|ends, _| {
            !ports.all.contains(&ends.peer.port()) && !ports.exclusive.contains(&ends.local.port())
        });
        let mut socket = |id, description: &Description| {
            let ends = description.ends.filter(|_| matches!(description.stage, Stage::Open | Stage::Shut));
            let Some((socket, mirror)) = ends.and_then(|ends| ready.remove(&ends)) else {
                return socket::make(description.family(), libc::SOCK_STREAM | libc::SOCK_NONBLOCK, 0);
            };
            self.taken.get_mut().insert(id, mirror);
            Ok(socket)
        };
        ids.iter()
            .filter_map(|&id| Some(socket(id, self.described.get(&id)?).map(|socket| (id, socket))))
            .collect()
    }

    /// Makes these sockets what home has described.
    pub fn complete(self, network: &Network, sockets: &[(Id, OwnedFd)]) -> Vec<Result<Mirror, Errno>> {
        parallel::over(&Vec::from_iter(sockets), |(id, socket)| {
            let (description, ready) =
                (self.described.get(id).ok_or(Errno::ENOENT)?, self.taken.lock().remove(id));
            ready.as_ref().inspect(|_| set_number(socket.as_fd(), libc::SOL_SOCKET, libc::SO_REUSEADDR, 0));
            let connect = || Mirror::connect(network, socket.as_fd(), description.ends, description.stage);
            ready.map_or_else(connect, Ok)?.liken(socket.as_fd(), description)
        })
    }
}
