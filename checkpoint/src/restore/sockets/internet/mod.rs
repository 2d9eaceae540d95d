//! Makes TCP and UDP sockets, with their addresses, connections and unread data (tcp(7), udp(7)).
//!
//! A connection is made anew, between the same two addresses. One end connects to a socket that listens at the other's
//! address: one of the image, or one for this moment only. The other end sends again what was on its way. A datagram is
//! sent again as a packet ([`packet`]), since its sender may be anybody. What ended connections have left at these
//! addresses (`TIME_WAIT`) is removed first. Nothing is sent to others.

pub mod packet;
mod refusal;
mod repaired;
pub mod tcp;
pub mod udp;

use super::{Sockets, failed};
use crate::image::sockets::{Peer, SocketImage};
use crate::inspect::sockets as inventory;
use crate::inspect::sockets::internet::state;
use crate::inspect::sockets::reuse::{self, Reuse};
use crate::restore::RestoreError;
use linux::socket_group;
use linux::{sock_diag, socket, socket_address as address};
use nix::errno::Errno;
use nix::unistd::{Uid, fchown, getegid, geteuid};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Options that decide which addresses can be bound, and how. They are set before the socket is bound.
const BEFORE: [(i32, i32); 10] = [
    (libc::SOL_SOCKET, libc::SO_REUSEADDR),
    (libc::SOL_SOCKET, libc::SO_REUSEPORT),
    (libc::SOL_SOCKET, libc::SO_BINDTODEVICE),
    (libc::IPPROTO_IP, libc::IP_FREEBIND),
    (libc::IPPROTO_IP, libc::IP_TRANSPARENT),
    (libc::IPPROTO_IP, libc::IP_BIND_ADDRESS_NO_PORT),
    (libc::IPPROTO_IPV6, libc::IPV6_V6ONLY),
    // IPV6_FREEBIND, IPV6_TRANSPARENT.
    (libc::IPPROTO_IPV6, 78),
    (libc::IPPROTO_IPV6, 75),
    // The size of segments is told when a connection is made.
    (libc::IPPROTO_TCP, libc::TCP_MAXSEG),
];

/// Makes all TCP and UDP sockets, and connects them.
pub fn make_all(sockets: &mut Sockets<'_>) -> Result<(), RestoreError> {
    let images = sockets.images;
    let are_held = sockets.held.is_some();
    if !are_held && images.iter().any(is_tcp) {
        make_way(images);
    }
    let plan = Plan::of(sockets)?;
    for (place, image) in images.iter().enumerate().filter(|(_, image)| is_udp(image)) {
        let made = udp::make(sockets, image, &plan)?;
        sockets.made.insert(place, made);
    }
    match are_held {
        true => take_held(sockets),
        false => tcp::make_all(sockets, &plan),
    }
}

/// Takes the TCP sockets that were kept open, with all that has come since.
fn take_held(sockets: &mut Sockets<'_>) -> Result<(), RestoreError> {
    for (place, image) in sockets.images.iter().enumerate().filter(|(_, image)| is_tcp(image)) {
        let made = sockets.held.as_mut().and_then(|held| held.take(image.ino));
        let made =
            made.ok_or_else(|| failed(image, "finding it among those that were kept open", Errno::EBADF))?;
        sockets.made.insert(place, made);
    }
    Ok(())
}

/// Settings that binding needs beside the options that a socket has. The options may have been changed after the socket
/// was bound, and no call tells what they were.
pub struct Plan {
    /// How sockets share their address, if their options do not allow that; by inode numbers.
    reuse: BTreeMap<u64, Reuse>,
    /// Sockets whose address the machine did not have any more when they were saved.
    without_address: BTreeSet<u64>,
}

impl Plan {
    fn of(sockets: &Sockets<'_>) -> Result<Plan, RestoreError> {
        let reuse = reuse::plan(sockets.images);
        let reuse =
            reuse.map_err(|(_, why)| RestoreError::Unfit(format!("one of its sockets is one {why}")))?;
        Ok(Plan { reuse, without_address: sockets.more.without_address.iter().copied().collect() })
    }

    /// Sets what binding needs. The options of the image are set again when all sockets are made.
    fn prepare(&self, made: BorrowedFd<'_>, image: &SocketImage) -> Result<(), RestoreError> {
        let on = 1i32.to_ne_bytes();
        let set = |level, name| socket::set_option(made, level, name, &on);
        let shared = match self.reuse.get(&image.ino) {
            Some(Reuse::Address) => set(libc::SOL_SOCKET, libc::SO_REUSEADDR),
            Some(Reuse::Port) => set(libc::SOL_SOCKET, libc::SO_REUSEPORT),
            None => Ok(()),
        };
        // This option serves IPv6 too.
        let free = match self.without_address.contains(&image.ino) {
            true => set(libc::IPPROTO_IP, libc::IP_FREEBIND),
            false => Ok(()),
        };
        shared.and(free).map_err(|errno| failed(image, "having its address", errno))
    }
}

/// Whether a socket is one of TCP.
pub fn is_tcp(image: &SocketImage) -> bool {
    image.family != libc::AF_UNIX && image.kind == libc::SOCK_STREAM
}

/// Whether a socket is one of UDP.
pub fn is_udp(image: &SocketImage) -> bool {
    image.family != libc::AF_UNIX && image.kind == libc::SOCK_DGRAM
}

/// Whether the image of a socket is consistent.
pub fn is_consistent(image: &SocketImage) -> bool {
    let protocols = [
        (libc::SOCK_STREAM, libc::IPPROTO_TCP),
        (libc::SOCK_STREAM, libc::IPPROTO_MPTCP),
        (libc::SOCK_DGRAM, libc::IPPROTO_UDP),
    ];
    if address::read(&image.name).is_none() || !is_of(image.family, &image.name) {
        return false;
    }
    let peer = address::read(&image.peer_name).filter(|_| is_of(image.family, &image.peer_name));
    if image.peer_name.is_empty() == peer.is_some() || !protocols.contains(&(image.kind, image.protocol)) {
        return false;
    }
    let connected = match &image.peer {
        Peer::None => peer.is_none() && image.queue.iter().all(|_| is_udp(image)),
        // A connection that has ended tells no peer any more.
        Peer::Gone { name, reset } => name.is_empty() && !reset && (peer.is_some() || is_tcp(image)),
        Peer::Socket(_) | Peer::Waiting(_) => is_tcp(image) && peer.is_some(),
        Peer::Lost | Peer::Failed(libc::EPIPE | libc::ECONNRESET) => is_tcp(image),
        Peer::Failed(errno) => *errno == libc::ECONNREFUSED && image.queue.is_empty(),
        Peer::Server { .. } => false,
    };
    let whole = |message: &crate::image::sockets::Message| {
        message.descriptors.is_empty() && message.ids.is_none() && message.packet.is_some() == is_udp(image)
    };
    let alone = image.listening.is_none() || image.peer == Peer::None && is_tcp(image);
    let underway = image.underway.is_empty() || matches!(image.peer, Peer::Socket(_)) && is_tcp(image);
    connected && alone && underway && image.queue.iter().all(whole) && image.file.is_none()
}

fn is_of(family: i32, name: &[u8]) -> bool {
    name.get(..2) == Some(&(family as u16).to_ne_bytes())
}

/// Has the `owner` of a socket make it. A firewall asks for the maker of the open file, which fchown(2) does not change (`owner_mt`,
/// net/netfilter/xt_owner.c).
fn as_owner(owner: u32, make: &(dyn Fn() -> Result<OwnedFd, Errno> + Sync)) -> Result<OwnedFd, Errno> {
    let person = socket_group::person(owner);
    if (person.uid, person.gid) == (0, getegid().as_raw()) || !geteuid().is_root() {
        return make();
    }
    let made = person.act(make);
    made.map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(libc::EPERM)))?
}

/// Makes a socket as its owner would, and in the control group that [`socket_group::choose`] has named.
pub fn socket_of(owner: u32, family: i32, kind: i32, protocol: i32) -> Result<OwnedFd, Errno> {
    let in_group = socket_group::make(owner, family, kind, protocol);
    in_group.unwrap_or_else(|| as_owner(owner, &|| socket::make(family, kind, protocol)))
}

/// Makes a socket with its owner, and sets what must be set before it has an address.
fn new_one(image: &SocketImage) -> Result<OwnedFd, RestoreError> {
    let made = socket_of(image.owner, image.family, image.kind, image.protocol)
        .map_err(|errno| failed(image, "socket", errno))?;
    if !geteuid().is_root() {
        fchown(&made, Some(Uid::from_raw(image.owner)), None)
            .map_err(|errno| failed(image, "its owner", errno))?;
    }
    for (level, name) in BEFORE {
        let wanted = image.options.iter().find(|option| (option.level, option.name) == (level, name));
        let Some(option) = wanted else { continue };
        if (level, name) == (libc::IPPROTO_TCP, libc::TCP_MAXSEG) && image.peer != Peer::None {
            tcp::set_segments(made.as_fd(), option);
        } else if socket::option(made.as_fd(), level, name, option.value.len()).as_ref() != Ok(&option.value)
        {
            socket::set_option(made.as_fd(), level, name, &option.value)
                .map_err(|errno| failed(image, &format!("its option {name} of level {level}"), errno))?;
        }
    }
    Ok(made)
}

/// Whether a socket has an address to be bound to.
fn is_bound(image: &SocketImage) -> bool {
    address::read(&image.name).is_some_and(|name| name.port() != 0 || !name.ip().is_unspecified())
}

/// Makes a socket that has its address, or takes the one that has held the address.
fn bound(sockets: &Sockets<'_>, image: &SocketImage, plan: &Plan) -> Result<OwnedFd, RestoreError> {
    if let Some(reserved) = sockets.reserved().and_then(|reserved| reserved.take(image)) {
        // Only sockets of one owner share a port.
        fchown(&reserved, Some(Uid::from_raw(image.owner)), None)
            .map_err(|errno| failed(image, "its owner", errno))?;
        return Ok(reserved);
    }
    let made = new_one(image)?;
    plan.prepare(made.as_fd(), image)?;
    socket::bind(made.as_fd(), &image.name).map_err(|errno| not_bound(image, errno))?;
    Ok(made)
}

/// The error for a socket that could not get its address.
fn not_bound(image: &SocketImage, errno: Errno) -> RestoreError {
    match errno {
        Errno::EADDRINUSE => taken(image),
        Errno::EADDRNOTAVAIL => no_address(image),
        _ => failed(image, "binding it", errno),
    }
}

/// The error for a socket whose address the machine does not have.
fn no_address(image: &SocketImage) -> RestoreError {
    let ip = address::read(&image.name).map_or(String::new(), |name| format!(" {}", name.ip()));
    let kind = if is_tcp(image) { "TCP" } else { "UDP" };
    RestoreError::Unfit(format!("the address{ip} of one of its {kind} sockets is none of this machine's"))
}

/// The error for a socket whose address is taken. It names the holder.
fn taken(image: &SocketImage) -> RestoreError {
    let Some(wanted) = address::read(&image.name) else { return failed(image, "binding it", Errno::EINVAL) };
    let all = [libc::AF_INET, libc::AF_INET6]
        .into_iter()
        .flat_map(|family| sock_diag::inet_sockets(family as u8, image.protocol as u8).unwrap_or_default());
    let has_port = |socket: &sock_diag::InetSocket| socket.ino != 0 && socket.local().port() == wanted.port();
    let holder = all.into_iter().filter(has_port).find_map(|socket| inventory::holder(socket.ino.into()));
    let who = holder.map_or(String::new(), |name| format!(" by {name}"));
    let kind = if is_tcp(image) { "TCP" } else { "UDP" };
    RestoreError::Unfit(format!("the {kind} address {wanted} of one of its sockets is taken{who}"))
}

/// A port that these sockets need, and that only the remains of ended connections keep from them.
pub fn port_of_ended_connection(images: &[SocketImage]) -> Option<u16> {
    let is_taken = |image: &&SocketImage| {
        let bind = || {
            let probe = socket::make(image.family, libc::SOCK_STREAM, 0)?;
            socket::set_option(probe.as_fd(), libc::SOL_SOCKET, libc::SO_REUSEADDR, &1i32.to_ne_bytes())?;
            socket::bind(probe.as_fd(), &image.name)
        };
        (image.listening.is_some() || matches!(image.peer, Peer::Socket(_)))
            && bind() == Err(Errno::EADDRINUSE)
    };
    let taken = images.iter().filter(|image| is_tcp(image)).filter(is_taken);
    let mut ports: BTreeSet<u16> =
        taken.filter_map(|image| Some(address::read(&image.name)?.port())).collect();
    for family in [libc::AF_INET, libc::AF_INET6] {
        ports.first()?;
        let all = sock_diag::inet_sockets(family as u8, libc::IPPROTO_TCP as u8).unwrap_or_default();
        all.iter()
            .filter(|socket| socket.ino != 0)
            .for_each(|socket| _ = ports.remove(&socket.local().port()));
    }
    ports.first().copied()
}

/// Removes what ended connections have left at the addresses of the image, as far as that is allowed.
fn make_way(images: &[SocketImage]) {
    // The kernel counts these for each network namespace, and finding them takes milliseconds.
    if std::fs::read_to_string("/proc/thread-self/net/sockstat").is_ok_and(|counts| counts.contains(" tw 0 "))
    {
        return;
    }
    let ports: BTreeSet<u16> = images
        .iter()
        .filter(|image| is_tcp(image))
        .flat_map(|image| [&image.name, &image.peer_name])
        .filter_map(|name| address::read(name).map(|address| address.port()))
        .filter(|&port| port != 0)
        .collect();
    free_ports(ports);
}

/// Removes what ended connections have left at these ports. Returns both addresses of the sockets that stay there.
pub fn free_ports(ports: BTreeSet<u16>) -> BTreeSet<(SocketAddr, SocketAddr)> {
    let stays = |socket: &sock_diag::InetSocket| {
        // Both ends have been closed, or all that was sent has come: nobody misses it.
        let ended = socket.ino == 0 && matches!(socket.state, state::TIME_WAIT | state::FIN_WAIT2);
        ports.contains(&socket.local().port()) && !(ended && sock_diag::destroy_tcp(socket).is_ok())
    };
    let all = sock_diag::tcp_sockets(u32::MAX).unwrap_or_default();
    all.into_iter().filter(stays).map(|socket| (socket.local(), socket.remote())).collect()
}
