//! Bells: connections that make a guest's listener readable while a client waits at home ([`checkpoint::inspect::sockets::bells`]).

use super::network::{Network, name};
use crate::mirror::packets::Listener;
use crate::mirror::pump::Poller;
use checkpoint::inspect::sockets::bells;
use linux::{socket, socket_address as address, socket_message};
use nix::errno::Errno;
use nix::sys::epoll::EpollFlags;
use nix::sys::stat::fstat;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// The key of the first bell in the poller. Those of connections are far below.
const FIRST_KEY: u64 = 1 << 62;

/// The time after which home rings again if a bell has found no listener. The guest may be about to make it.
const RING_AGAIN: Duration = Duration::from_millis(5);

/// The bells that ring: one for each address at most.
#[derive(Default)]
pub struct Bells {
    ringing: HashMap<Listener, (u64, OwnedFd)>,
    count: u64,
    /// The listeners that a bell has not reached, and since when.
    unheard: Vec<(Instant, Listener)>,
    /// The files of Unix listeners, each with the inode number of its socket. Their paths may have changed.
    files: HashMap<Listener, (OwnedFd, u32)>,
}

impl Bells {
    /// Notes a socket that listens, or is about to.
    pub fn know(&mut self, listener: Listener, socket: BorrowedFd<'_>, network: &Network) {
        if let (Listener::Unix { file: Some(_), .. }, Ok(file), Ok(found)) =
            (&listener, socket::file(socket), fstat(socket))
        {
            if self.files.len().is_power_of_two() {
                self.files.retain(|_, (_, ino)| network.finder.unix(*ino).is_some());
            }
            self.files.insert(listener, (file, found.st_ino as u32));
        }
    }

    /// Rings at a listener. Without a network, home is asked to ring again.
    pub fn ring(&mut self, listener: Listener, network: Option<&Network>, poller: &Poller) {
        if self.ringing.contains_key(&listener) {
            return;
        }
        self.count += 1;
        let (key, events) = (FIRST_KEY + self.count, EpollFlags::EPOLLRDHUP | EpollFlags::EPOLLET);
        match network
            .and_then(|network| self.call(&listener, network).ok())
            .filter(|bell| poller.watch(bell.as_fd(), key, events).is_ok())
        {
            Some(bell) => _ = self.ringing.insert(listener, (key, bell)),
            None => self.unheard.push((Instant::now(), listener)),
        }
    }

    fn call(&self, listener: &Listener, network: &Network) -> Result<OwnedFd, Errno> {
        let (family, own, to) = match listener {
            Listener::Tcp { at, .. } => {
                let (family, own) = (address::family(*at), SocketAddr::new(bells::address_like(at.ip()), 0));
                let to = if at.ip().is_unspecified() { SocketAddr::new(own.ip(), at.port()) } else { *at };
                (family, name(family, own)?, name(family, to)?)
            }
            Listener::Unix { name, file: None } => (libc::AF_UNIX, bells::name(self.count), name.clone()),
            Listener::Unix { .. } => {
                let (file, _) = self.files.get(listener).ok_or(Errno::ENOENT)?;
                let path = format!("/proc/self/fd/{}", file.as_raw_fd());
                (libc::AF_UNIX, bells::name(self.count), address::unix(path.as_bytes()).ok_or(Errno::EINVAL)?)
            }
        };
        let bell = network.socket(family, libc::SOCK_STREAM)?;
        socket::bind(bell.as_fd(), &own)?;
        match socket::connect(bell.as_fd(), &to) {
            // A listener with `TCP_DEFER_ACCEPT` waits for a byte. An unread one also makes the close a reset, which leaves no TIME_WAIT.
            Ok(()) | Err(Errno::EINPROGRESS) => _ = socket_message::send(bell.as_fd(), &[0], &[], &[], None),
            Err(errno) => return Err(errno),
        }
        Ok(bell)
    }

    /// Ends the bell that a guest's accept(2) has taken.
    pub fn answer(&mut self, listener: &Listener) {
        self.ringing.remove(listener);
    }

    /// Notes that a socket with this key has ended. `false`: the key is no bell's.
    pub fn note(&mut self, key: u64) -> bool {
        if key >= FIRST_KEY {
            let ended = self.ringing.extract_if(|_, (own, _)| *own == key);
            self.unheard.extend(ended.map(|(listener, _)| (Instant::now(), listener)));
        }
        key >= FIRST_KEY
    }

    /// When home is to hear of the next bell that has found no listener.
    pub fn next_turn(&self) -> Option<Instant> {
        self.unheard.first().map(|(since, _)| *since + RING_AGAIN)
    }

    /// The listeners of those bells whose time has come.
    pub fn take_unheard(&mut self) -> impl Iterator<Item = Listener> {
        self.unheard.extract_if(.., |(since, _)| since.elapsed() >= RING_AGAIN).map(|(_, listener)| listener)
    }
}
