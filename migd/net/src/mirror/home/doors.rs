//! The sockets at home at which others call a guest: listeners, whose clients stay in the kernel's queue until the guest accepts them, and
//! sockets of UDP, whose datagrams are passed on.

use super::datagrams;
use crate::datagrams::{Extras, send};
use crate::mirror::packets::{Listener, ToHost};
use crate::mirror::pump::Poller;
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::sys::epoll::EpollFlags;
use nix::sys::stat::fstat;
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

/// The key of descriptor 0 in the poller. Those of connections are far below.
pub const FIRST_KEY: u64 = 1 << 62;

enum Kind {
    Listener(Listener),
    /// A socket of UDP with this port.
    Datagrams(u16),
}

/// The sockets, by their keys in the poller. Several may have one address (`SO_REUSEPORT`).
pub struct Doors {
    poller: Arc<Poller>,
    all: BTreeMap<u64, (Kind, Arc<OwnedFd>)>,
    /// Calls are passed on. They are not while the job is frozen, or about to be.
    are_open: bool,
    /// Counts accepts, so that listeners of one address take turns.
    turn: usize,
}

impl Doors {
    pub fn new(poller: Arc<Poller>) -> Doors {
        Doors { poller, all: BTreeMap::new(), are_open: false, turn: 0 }
    }

    /// Takes the job's sockets as they are now.
    pub fn set(&mut self, sockets: Vec<Arc<OwnedFd>>, are_open: bool) {
        let mut new: HashMap<u64, _> =
            sockets.into_iter().map(|one| (FIRST_KEY + one.as_raw_fd() as u64, one)).collect();
        let stays = std::mem::replace(&mut self.are_open, are_open) == are_open;
        for (_, (_, socket)) in self.all.extract_if(.., |key, _| !stays || new.remove(key).is_none()) {
            self.poller.forget(socket.as_fd());
        }
        for (key, socket) in new {
            let kind = match socket::number(socket.as_fd(), libc::SOL_SOCKET, libc::SO_TYPE) {
                Ok(libc::SOCK_DGRAM) => {
                    datagrams::own_address(socket.as_fd()).map(|own| Kind::Datagrams(own.port()))
                }
                _ => Listener::of(socket.as_fd()).map(Kind::Listener),
            };
            let Some(kind) = kind else { continue };
            if are_open && matches!(kind, Kind::Datagrams(_)) {
                datagrams::prepare(socket.as_fd());
            }
            self.all.insert(key, (kind, socket));
            self.watch(key);
        }
    }

    /// Has the next call noted, once.
    pub fn watch(&self, key: u64) {
        let Some((_, socket)) = self.all.get(&key).filter(|_| self.are_open) else { return };
        if let Err(error) =
            self.poller.watch(socket.as_fd(), key, EpollFlags::EPOLLIN | EpollFlags::EPOLLONESHOT)
        {
            tracing::warn!(%error, "the clients of a socket wait until their server is home");
        }
    }

    fn keys(&self, wanted: &Listener) -> Vec<u64> {
        self.all
            .iter()
            .filter(|(_, (kind, _))| matches!(kind, Kind::Listener(own) if own == wanted))
            .map(|(&key, _)| key)
            .collect()
    }

    /// Passes on the call that has caused an event. An error: the job has to come home for it, and the door stays unwatched.
    pub fn pass_on(&self, key: u64, outbox: &mut Vec<ToHost>) -> Result<(), &'static str> {
        match self.all.get(&key).filter(|_| self.are_open) {
            Some((Kind::Listener(listener), _)) => outbox.push(ToHost::Ring(listener.clone())),
            Some((Kind::Datagrams(port), socket)) => {
                datagrams::pass_on(socket.as_fd(), *port, outbox)?;
                self.watch(key);
            }
            None => {}
        }
        Ok(())
    }

    pub fn listen_again(&self, listener: &Listener) {
        self.keys(listener).into_iter().for_each(|key| self.watch(key));
    }

    /// Accepts a client without waiting. Nobody else accepts here, so one that is seen is still there.
    pub fn accept(&mut self, listener: &Listener) -> Result<(OwnedFd, Vec<u8>), Errno> {
        let keys = if self.are_open { self.keys(listener) } else { Vec::new() };
        self.turn += 1;
        let mut in_turn = (0..keys.len()).map(|count| &self.all[&keys[(self.turn + count) % keys.len()]].1);
        let is_called = |door: &&Arc<OwnedFd>| {
            linux::fd::events_now(door.as_fd(), libc::POLLIN as u16) == Ok(libc::POLLIN as u16)
        };
        let door = in_turn.find(is_called).ok_or(Errno::EAGAIN)?;
        // Firewalls take the user of a connection from the thread that has accepted it.
        let owner = fstat(&**door)?;
        let (group, user) = (setfsgid(Gid::from_raw(owner.st_gid)), setfsuid(Uid::from_raw(owner.st_uid)));
        let accepted = socket::accept_from(door.as_fd());
        setfsuid(user);
        setfsgid(group);
        accepted
    }

    /// Sends a datagram of a guest's connected socket. An error is told as the network would tell it.
    pub fn send(&self, from: SocketAddr, to: SocketAddr, bytes: &[u8], outbox: &mut Vec<ToHost>) {
        let at_port = self
            .all
            .values()
            .filter(|(kind, _)| matches!(kind, Kind::Datagrams(port) if *port == from.port()));
        let is_connected = |socket: &OwnedFd| {
            socket::peer_name(socket.as_fd()).is_ok_and(|peer| address::read(&peer) == Some(to))
        };
        let Some((_, socket)) = at_port.max_by_key(|(_, socket)| is_connected(socket)) else { return };
        match send(socket.as_fd(), to, bytes, Extras::default()) {
            // A full queue drops datagrams.
            Ok(_) | Err(Errno::EAGAIN | Errno::ENOBUFS) => {}
            Err(errno) => outbox.push(ToHost::Unreachable { local: from, peer: to, errno: errno as i32 }),
        }
    }
}
