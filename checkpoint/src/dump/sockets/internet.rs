//! TCP and UDP sockets of frozen processes, with the contents of their queues. The data stays in the queues.
//!
//! Data that a TCP socket has received is read with `MSG_PEEK`. Data that its peer has sent beyond that is in the
//! peer's queue, behind data that is only not acknowledged yet. The sequence numbers of both sockets tell how much it
//! is. The kernel shows these numbers and the peer's queue while a socket is in repair mode (`TCP_REPAIR`,
//! CAP_NET_ADMIN). Repair mode switches SO_REUSEADDR off (do_tcp_setsockopt in net/ipv4/tcp.c), so that option is set
//! again.

use super::options::SO_BUF_LOCK;
use super::queue::{ChangedOption, Unreadable, messages, without_offset};
use super::{filter, options};
use crate::image::sockets::{Listening, Message, Packet, Peer, SocketImage};
use crate::inspect::sockets::internet::{
    Internet, OtherEnd, can_receive, connected_for, events, state, tcp_state,
};
use crate::inspect::sockets::pending_error;
use linux::sock_diag::InetSocket;
use linux::socket;
use linux::socket_message::{Peeked, peek};
use nix::errno::Errno;
use nix::poll::PollFlags;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::BorrowedFd;

/// linux/tcp.h.
const TCP_REPAIR: i32 = 19;
const TCP_REPAIR_QUEUE: i32 = 20;
const TCP_QUEUE_SEQ: i32 = 21;
const TCP_RECV_QUEUE: i32 = 1;
const TCP_SEND_QUEUE: i32 = 2;
/// `TCP_REPAIR_OFF_NO_WP`: without a probe to the peer.
const OFF_QUIETLY: i32 = -1;
/// linux/udp.h: a message that the kernel has merged from several datagrams.
const UDP_GRO: i32 = 104;
/// Longest datagram of IPv6 that can be sent again through a loopback device (its MTU is 65536), bytes.
const LONGEST_OF_IPV6: usize = 65_535 - 40 - 8;
/// Number of attempts to read a queue that changes meanwhile.
const TRIES: usize = 100;

/// Sockets that a reader may need: all of the namespace, and the copies of those that are carried.
pub struct Known<'a> {
    pub internet: &'a Internet,
    pub copy: &'a dyn Fn(u64) -> Option<BorrowedFd<'a>>,
}

/// Reads a TCP or UDP socket. `ends`: its connection leads to a process outside the image, and will end.
pub fn read(
    ino: u64,
    copy: BorrowedFd<'_>,
    known: &Known<'_>,
    ends: bool,
) -> Result<SocketImage, Unreadable> {
    let number = |name| socket::number(copy, libc::SOL_SOCKET, name);
    let (family, kind) = (number(libc::SO_DOMAIN)?, number(libc::SO_TYPE)?);
    let found = known.internet.get(ino);
    let owner = nix::sys::stat::fstat(copy)?.st_uid;
    let mut image = SocketImage {
        ino,
        family,
        kind,
        protocol: number(libc::SO_PROTOCOL)?,
        name: socket::name(copy)?,
        shutdown: found.map_or(0, |socket| socket.shutdown & 3),
        options: options::of_internet(copy, family, kind),
        filter: filter(copy)?,
        peer_name: socket::peer_name(copy).unwrap_or_default(),
        owner,
        ..SocketImage::default()
    };
    if let Some(errno) = pending_error::of(copy).filter(|_| !ends) {
        image.peer = Peer::Failed(errno as i32);
        if kind == libc::SOCK_STREAM {
            image.shutdown = u8::from(errno == Errno::EPIPE);
            image.queue = message(received(copy)?);
        }
        return Ok(image);
    }
    let gone = Peer::Gone { name: Vec::new(), reset: false };
    if kind == libc::SOCK_DGRAM {
        if !image.peer_name.is_empty() {
            image.peer = gone;
        }
        image.queue = datagrams(copy, family)?;
        return Ok(image);
    }
    match (tcp_state(copy), found) {
        (state::LISTEN, Some(found)) => image.listening = Some(listening(found, known)),
        (state::CLOSE, _) => {
            // A socket that was never connected has no end of data to be read.
            if events(copy).contains(PollFlags::POLLIN) {
                image.peer = gone;
                image.shutdown = 3;
                image.queue = message(received(copy)?);
            }
        }
        (_, Some(_)) if ends => {
            image.peer = Peer::Lost;
            image.queue = message(received(copy)?);
        }
        (_, Some(found)) => connected(copy, found, known, &mut image)?,
        (_, None) => return Err(Unreadable::What("whose other end was not found")),
    }
    Ok(image)
}

/// State of a listening socket. Clients of the image that wait to be accepted are listed with the longest wait first.
/// Of two that were connected within one tick of the kernel's clock, the one that was created first comes first.
fn listening(found: &InetSocket, known: &Known<'_>) -> Listening {
    let clients = known.internet.waiting_at(found);
    let clients = clients.into_iter().filter_map(|child| known.internet.client_of(child));
    let clients: Vec<u64> = clients.filter(|&ino| (known.copy)(ino).is_some()).collect();
    let look = || clients.iter().map(|&ino| (known.copy)(ino).map_or(0, connected_for)).collect();
    // Each time is relative to the moment of the question, so times can only be compared within one tick. Two equal
    // rounds of answers show that no tick came between.
    let mut times: Vec<u32> = look();
    for _ in 0..TRIES {
        let before = std::mem::replace(&mut times, look());
        if before == times {
            break;
        }
    }
    let mut waiting: Vec<(u32, u64)> = times.into_iter().zip(clients).collect();
    waiting.sort_unstable_by_key(|&(time, ino)| (std::cmp::Reverse(time), ino));
    Listening { backlog: found.outgoing, waiting: waiting.into_iter().map(|(_, ino)| ino).collect() }
}

fn connected(
    copy: BorrowedFd<'_>,
    found: &InetSocket,
    known: &Known<'_>,
    image: &mut SocketImage,
) -> Result<(), Unreadable> {
    match known.internet.other_end(found) {
        Some(OtherEnd::Socket(ino)) => {
            let Some(peer) = (known.copy)(ino) else {
                return Err(Unreadable::What("whose other end was not found"));
            };
            image.peer = Peer::Socket(ino);
            let (received, underway) = both(copy, peer)?;
            image.queue = message(received);
            image.underway = underway;
        }
        Some(OtherEnd::Waiting(listener)) => image.peer = Peer::Waiting(listener),
        Some(OtherEnd::Gone) | None => {
            image.peer = Peer::Gone { name: Vec::new(), reset: false };
            image.queue = message(received(copy)?);
        }
    }
    Ok(())
}

/// Data of a stream, as one message.
pub fn message(data: Vec<u8>) -> Vec<Message> {
    match data.is_empty() {
        true => Vec::new(),
        false => vec![Message { data, ..Message::default() }],
    }
}

/// Data that can be read.
fn received(copy: BorrowedFd<'_>) -> Result<Vec<u8>, Unreadable> {
    let _offset = without_offset(copy)?;
    let length = socket::queued(copy, false)?;
    if length == 0 {
        // Peeking would take a pending error, or the end of the data.
        return Ok(Vec::new());
    }
    let data = peek(copy, length, 0)?.data;
    match data.len() == length {
        true => Ok(data),
        false => Err(Unreadable::What("whose data cannot be looked at as a whole")),
    }
}

/// Data that can be read, and data that the peer has sent beyond that.
fn both(copy: BorrowedFd<'_>, peer: BorrowedFd<'_>) -> Result<(Vec<u8>, Vec<u8>), Unreadable> {
    if socket::queued(peer, true)? == 0 {
        return Ok((received(copy)?, Vec::new()));
    }
    let (ours, theirs) = (Repair::begin(copy)?, Repair::begin(peer)?);
    for _ in 0..TRIES {
        let before = ours.sequence(TCP_RECV_QUEUE)?;
        ours.choose(TCP_RECV_QUEUE)?;
        let data = received(copy)?;
        let sent = theirs.sequence(TCP_SEND_QUEUE)?;
        // The end of the data has a sequence number too.
        let end = matches!(tcp_state(peer), state::FIN_WAIT1 | state::LAST_ACK | state::CLOSING);
        let missing = sent.wrapping_sub(before).wrapping_sub(u32::from(end)) as i32;
        let outgoing = socket::queued(peer, true)?;
        let queue = match outgoing {
            0 => Vec::new(),
            // The first segment is there as a whole, even if a part of it has been acknowledged.
            _ => peek(peer, outgoing + (1 << 20), 0)?.data,
        };
        if ours.sequence(TCP_RECV_QUEUE)? != before {
            continue;
        }
        let missing = usize::try_from(missing).unwrap_or(0);
        return match queue.len().checked_sub(missing) {
            Some(from) => Ok((data, queue[from..].to_vec())),
            None => Err(Unreadable::What("whose data on the way cannot be looked at as a whole")),
        };
    }
    Err(Unreadable::What("whose data does not stand still"))
}

/// All data in the send queue of a socket.
pub fn unacknowledged(copy: BorrowedFd<'_>) -> Result<Vec<Message>, Unreadable> {
    let outgoing = socket::queued(copy, true)?;
    if outgoing == 0 {
        return Ok(Vec::new());
    }
    let repair = Repair::begin(copy)?;
    repair.choose(TCP_SEND_QUEUE)?;
    Ok(message(peek(copy, outgoing + (1 << 20), 0)?.data))
}

/// Lets a socket receive the `owed` bytes of a peer that was closed, and whose queue nobody can look at any more.
pub fn let_rest_in(copy: BorrowedFd<'_>, owed: u32) -> Result<(), Errno> {
    let number = |name| socket::number(copy, libc::SOL_SOCKET, name);
    let set = |name, value: i32| socket::set_option(copy, libc::SOL_SOCKET, name, &value.to_ne_bytes());
    // Setting a buffer's size ends the kernel's own adjustment of it, unless the locks are put back.
    let (size, locks, _offset) = (number(libc::SO_RCVBUF)?, number(SO_BUF_LOCK)?, without_offset(copy)?);
    set(libc::SO_RCVBUFFORCE, size.saturating_add_unsigned(owed.saturating_mul(4)))?;
    for _ in 0..TRIES {
        if !can_receive(tcp_state(copy)) {
            break;
        }
        // The kernel tells the peer of the larger window after a read.
        let _ = peek(copy, 1, 0);
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    set(libc::SO_RCVBUFFORCE, size / 2).and(set(SO_BUF_LOCK, locks))
}

/// A socket in repair mode. Dropping this ends the mode.
struct Repair<'a> {
    socket: BorrowedFd<'a>,
    reuse: i32,
}

impl<'a> Repair<'a> {
    fn begin(socket: BorrowedFd<'a>) -> Result<Repair<'a>, Unreadable> {
        let reuse = socket::number(socket, libc::SOL_SOCKET, libc::SO_REUSEADDR)?;
        match socket::set_option(socket, libc::IPPROTO_TCP, TCP_REPAIR, &1i32.to_ne_bytes()) {
            Ok(()) => Ok(Repair { socket, reuse }),
            Err(Errno::EPERM) => {
                Err(Unreadable::What("which has data on its way: to look at that needs CAP_NET_ADMIN"))
            }
            Err(errno) => Err(errno.into()),
        }
    }

    fn choose(&self, queue: i32) -> Result<(), Errno> {
        socket::set_option(self.socket, libc::IPPROTO_TCP, TCP_REPAIR_QUEUE, &queue.to_ne_bytes())
    }

    /// The sequence number of the next byte in this queue. The queue stays chosen.
    fn sequence(&self, queue: i32) -> Result<u32, Errno> {
        self.choose(queue)?;
        socket::number(self.socket, libc::IPPROTO_TCP, TCP_QUEUE_SEQ).map(|number| number as u32)
    }
}

impl Drop for Repair<'_> {
    fn drop(&mut self) {
        let set =
            |level, name, value: i32| socket::set_option(self.socket, level, name, &value.to_ne_bytes());
        if set(libc::IPPROTO_TCP, TCP_REPAIR, OFF_QUIETLY).is_err() {
            // Kernels before Linux 5.0 do not know that value.
            let _ = set(libc::IPPROTO_TCP, TCP_REPAIR, 0);
        }
        let _ = set(libc::SOL_SOCKET, libc::SO_REUSEADDR, self.reuse);
    }
}

/// Datagrams that can be read, with their header fields.
fn datagrams(copy: BorrowedFd<'_>, family: i32) -> Result<Vec<Message>, Unreadable> {
    if !events(copy).contains(PollFlags::POLLIN) {
        return Ok(Vec::new());
    }
    let mut told = Vec::new();
    for option in ABOUT_DATAGRAMS
        .into_iter()
        .filter(|(level, _)| *level == libc::IPPROTO_IP || family == libc::AF_INET6)
    {
        told.push(ChangedOption::set_at(copy, option, 1)?);
    }
    let _offset = without_offset(copy)?;
    messages(copy, libc::SOCK_DGRAM, 0)?.into_iter().map(datagram).collect()
}

/// The options with which a socket tells where a datagram was sent to, and how.
pub const ABOUT_DATAGRAMS: [(i32, i32); 6] = [
    (libc::IPPROTO_IP, libc::IP_PKTINFO),
    (libc::IPPROTO_IP, libc::IP_RECVTTL),
    (libc::IPPROTO_IP, libc::IP_RECVTOS),
    (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
    (libc::IPPROTO_IPV6, libc::IPV6_RECVHOPLIMIT),
    (libc::IPPROTO_IPV6, libc::IPV6_RECVTCLASS),
];

/// A datagram of such a socket, as it can be sent to the socket again.
pub fn datagram(peeked: Peeked) -> Result<Message, Unreadable> {
    let mut packet = Packet { to: Vec::new(), hops: 64, class: 0 };
    let of_ipv6 = peeked.from.len() == size_of::<libc::sockaddr_in6>();
    for (level, kind, value) in &peeked.other {
        let first = || value.first().copied().unwrap_or(0);
        match (*level, *kind) {
            // `struct in_pktinfo`: interface index, own address, destination address.
            (libc::IPPROTO_IP, libc::IP_PKTINFO) if !of_ipv6 => {
                packet.to = value.get(8..12).unwrap_or_default().to_vec();
            }
            (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                packet.to = value.get(..16).unwrap_or_default().to_vec()
            }
            (libc::IPPROTO_IP, libc::IP_TTL) | (libc::IPPROTO_IPV6, libc::IPV6_HOPLIMIT) => {
                packet.hops = first()
            }
            (libc::IPPROTO_IP, libc::IP_TOS) | (libc::IPPROTO_IPV6, libc::IPV6_TCLASS) => {
                packet.class = first()
            }
            (libc::IPPROTO_UDP, UDP_GRO) => {
                return Err(Unreadable::What("where several datagrams were made one (UDP_GRO)"));
            }
            (0, 0) => return Err(Unreadable::What("with a datagram that has come with too much")),
            _ => {}
        }
    }
    let to = match <[u8; 16]>::try_from(packet.to.as_slice()) {
        Ok(bytes) => Some(IpAddr::from(bytes).to_canonical()),
        Err(_) => <[u8; 4]>::try_from(packet.to.as_slice()).ok().map(IpAddr::from),
    };
    match to {
        None => return Err(Unreadable::What("with a datagram that does not tell where it was sent to")),
        Some(to) if to.is_multicast() || to == Ipv4Addr::BROADCAST => {
            return Err(Unreadable::What("with a datagram that was sent to many"));
        }
        Some(IpAddr::V6(to)) if to.is_unicast_link_local() => {
            return Err(Unreadable::What("with a datagram from the link"));
        }
        Some(IpAddr::V6(_)) if peeked.data.len() > LONGEST_OF_IPV6 => {
            return Err(Unreadable::What("with a datagram that is too long to be sent again"));
        }
        _ => {}
    }
    Ok(Message { data: peeked.data, from: peeked.from, packet: Some(packet), ..Message::default() })
}
