//! Datagrams of UDP between the guests and home's pump.
//!
//! Those for a guest are put into the sandbox as packets. A guest's send(2) on a connected socket is not reported, so a *catcher* with the
//! peer's address takes that datagram.

use super::forged::{self, Verdict};
use super::network::{Network, name};
use crate::mirror::options::set_number;
use crate::mirror::packets::{Datagram, ToHome};
use crate::mirror::pump::Poller;
use checkpoint::restore::packet;
use linux::{sock_diag, socket, socket_address as address};
use nix::errno::Errno;
use nix::sys::epoll::EpollFlags;
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};

/// The key of descriptor 0 in the poller. Those of connections are far below, and those of bells above.
pub const FIRST_KEY: u64 = 1 << 61;

/// With fewer catchers, none is closed.
const FEW: usize = 32;

/// The size of a catcher's buffer, which has to outlast a pause of the pump.
const BUFFER: i32 = 4 << 20;

/// The catchers, by their keys in the poller.
#[derive(Default)]
pub struct Catchers {
    all: HashMap<u64, (SocketAddr, UdpSocket)>,
    /// The addresses of the loopback device that are to have one. At the others, the kernel here refuses a datagram as home's would.
    pub served: HashSet<SocketAddr>,
    /// The number of catchers that were left when the unused ones were closed last.
    used: usize,
}

impl Catchers {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.all.values().map(|(at, _)| *at)
    }

    /// Makes sure that an address has a catcher.
    pub fn add(
        &mut self,
        at: SocketAddr,
        network: &Network,
        poller: &Poller,
        outbox: &mut Vec<ToHome>,
    ) -> Result<(), Errno> {
        if self.addresses().any(|known| known == at) {
            return Ok(());
        }
        if self.all.len() >= FEW.max(2 * self.used) {
            self.close_unused(network, outbox)?;
        }
        let catcher = network.socket(address::family(at), libc::SOCK_DGRAM)?;
        // A guest may serve the same port.
        set_number(catcher.as_fd(), libc::SOL_SOCKET, libc::SO_REUSEADDR, 1);
        set_number(catcher.as_fd(), libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, BUFFER);
        socket::bind(catcher.as_fd(), &name(address::family(at), at)?)?;
        let key = FIRST_KEY + catcher.as_raw_fd() as u64;
        poller.watch(catcher.as_fd(), key, EpollFlags::EPOLLIN).map_err(|_| Errno::ENOMEM)?;
        self.all.insert(key, (at, catcher.into()));
        Ok(())
    }

    fn close_unused(&mut self, network: &Network, outbox: &mut Vec<ToHome>) -> Result<(), Errno> {
        let mut peers = HashSet::new();
        for family in [libc::AF_INET, libc::AF_INET6] {
            peers.extend(
                network
                    .within(|| sock_diag::inet_sockets(family as u8, libc::IPPROTO_UDP as u8))?
                    .iter()
                    .map(|it| it.remote()),
            );
        }
        self.read_all(outbox);
        self.all.retain(|_, (at, _)| peers.contains(at));
        self.used = self.all.len();
        Ok(())
    }

    /// Passes on up to so many datagrams of the catcher that has a key.
    pub fn read(&self, key: u64, most: usize, outbox: &mut Vec<ToHome>) {
        let Some((to, catcher)) = self.all.get(&key) else { return };
        let mut room = vec![0; 1 << 16];
        let mut next = || {
            catcher.recv_from(&mut room).ok().map(|(length, from)| Datagram {
                from,
                to: *to,
                bytes: room[..length].to_vec(),
            })
        };
        outbox.extend(std::iter::from_fn(&mut next).take(most).map(ToHome::Datagram));
    }

    pub fn read_all(&self, outbox: &mut Vec<ToHome>) {
        /// More than a buffer holds. A guest that runs could send without end.
        const ALL: usize = 1 << 14;
        self.all.keys().for_each(|&key| self.read(key, ALL, outbox));
    }
}

/// Gives a guest a datagram.
pub fn deliver(
    Datagram { from, to, bytes }: &Datagram,
    hops: u8,
    class: u8,
    network: &Network,
) -> Result<(), Errno> {
    let packet =
        packet::build(&packet::Datagram { from: *from, to: *to, data: bytes, hops: hops.max(1), class });
    network.inject(&packet.ok_or(Errno::EMSGSIZE)?, to.ip())
}

/// Tells a guest's socket that a datagram has not arrived.
pub fn refuse(mut local: SocketAddr, peer: SocketAddr, errno: i32, network: &Network) -> Result<(), Errno> {
    if local.ip().is_unspecified() {
        local.set_ip(if peer.is_ipv4() {
            IpAddr::from(Ipv4Addr::LOCALHOST)
        } else {
            Ipv6Addr::LOCALHOST.into()
        });
    }
    let Some(why) = Verdict::of(errno).filter(|why| *why != Verdict::Refused || errno == libc::ECONNREFUSED)
    else {
        return Ok(());
    };
    let sent = packet::build(&packet::Datagram { from: local, to: peer, data: &[], hops: 64, class: 0 });
    let report = sent.and_then(|sent| forged::unreachable(local.ip(), peer.ip(), &sent, why));
    network.inject(&report.ok_or(Errno::EINVAL)?, local.ip())
}
