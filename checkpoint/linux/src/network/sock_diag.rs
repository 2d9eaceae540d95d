//! Lists all sockets of a network namespace: sock_diag(7).
//!
//! The codec is small, and covers only the two requests and the attributes that are used.

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto, socket,
};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP: u16 = 0x301;
/// `NLM_F_REQUEST | NLM_F_ACK`.
const ACKNOWLEDGE: u16 = 0x5;
/// `INET_DIAG_NOCOOKIE`.
const ANY_COOKIE: [u8; 8] = [0xff; 8];
/// `INET_DIAG_INFO`: `struct tcp_info`.
const INFO: u16 = 2;
/// Size of the buffer for answers, bytes.
const ROOM: usize = 1 << 16;
/// Largest number of sockets that are looked at.
const MAX_SOCKETS: usize = 1 << 20;

/// One Unix socket (linux/unix_diag.h).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnixSocket {
    /// Inode number. 0 if the socket has no descriptor, as a connection that was not accepted yet.
    pub ino: u32,
    /// `SOCK_STREAM`, `SOCK_DGRAM` or `SOCK_SEQPACKET`.
    pub kind: u8,
    /// `TCP_ESTABLISHED` (1), `TCP_CLOSE` (7) or `TCP_LISTEN` (10).
    pub state: u8,
    /// `sun_path` as it was bound, without a final NUL. An abstract name begins with NUL. Empty if the socket has no
    /// name.
    pub name: Vec<u8>,
    /// Inode number and device of the file that the socket is bound to.
    pub file: Option<(u32, u32)>,
    /// Inode number of the peer. 0 if the peer is gone, or has no descriptor (yet).
    pub peer: Option<u32>,
    /// Inode numbers of the clients whose connections wait to be accepted, oldest first. Only for a listening socket.
    pub waiting: Vec<u32>,
    /// Length of that queue for a listening socket, otherwise the number of bytes that can be read.
    pub incoming: u32,
    /// Backlog of a listening socket, otherwise the number of bytes that were sent and not read.
    pub outgoing: u32,
    /// `RCV_SHUTDOWN` (1), `SEND_SHUTDOWN` (2).
    pub shutdown: u8,
}

/// One Internet socket (linux/inet_diag.h).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InetSocket {
    /// Inode number. 0 if the socket has no descriptor.
    pub ino: u32,
    /// The user who has made it.
    pub uid: u32,
    /// `AF_INET` or `AF_INET6`.
    pub family: u8,
    /// `TCP_*` (include/net/tcp_states.h).
    pub state: u8,
    /// Local address (16 bytes, of which IPv4 uses 4) and port.
    pub local: ([u8; 16], u16),
    /// Remote address and port, in the same form.
    pub remote: ([u8; 16], u16),
    /// Number of bytes that can be read, or of connections that wait.
    pub incoming: u32,
    /// Number of bytes that were sent and not acknowledged, or the backlog.
    pub outgoing: u32,
    /// `RCV_SHUTDOWN` (1), `SEND_SHUTDOWN` (2).
    pub shutdown: u8,
    /// Whether the socket has a key for MD5 signatures.
    pub signed: bool,
    /// Whether a socket of IPv6 without a peer takes nothing of IPv4.
    pub is_v6_only: bool,
    /// `struct inet_diag_sockid`, which identifies the socket for the kernel.
    pub id: [u8; 48],
}

impl InetSocket {
    /// Local address. An IPv4 address that is mapped into IPv6 is returned as IPv4.
    pub fn local(&self) -> SocketAddr {
        address(self.family, self.local)
    }

    /// Remote address, in the same form.
    pub fn remote(&self) -> SocketAddr {
        address(self.family, self.remote)
    }

    /// A number that no other socket of its network namespace has had.
    pub fn cookie(&self) -> u64 {
        u64::from_ne_bytes(*self.id.last_chunk().expect("the id has 48 bytes"))
    }
}

fn address(family: u8, (bytes, port): ([u8; 16], u16)) -> SocketAddr {
    let ip = match i32::from(family) {
        libc::AF_INET => IpAddr::from([bytes[0], bytes[1], bytes[2], bytes[3]]),
        _ => IpAddr::from(bytes).to_canonical(),
    };
    SocketAddr::new(ip, port)
}

/// Bytes of a TCP connection since its beginning. A SYN that was sent, and a FIN, count as one.
#[derive(Debug, Clone, Copy)]
pub struct Counts {
    /// The bytes that the peer has acknowledged.
    pub acknowledged: u64,
    /// The bytes that have come in order.
    pub received: u64,
}

/// The figures of a TCP connection since its beginning, as ss(8) shows them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Figures {
    /// `tcpi_bytes_sent`, which counts a retransmission again.
    pub sent: u64,
    /// `tcpi_bytes_received`.
    pub received: u64,
    /// The smoothed round trip, µs.
    pub rtt_us: u32,
    /// The segments that were sent again.
    pub retransmits: u32,
    /// The time since data was last sent, or else since the beginning, ms.
    pub sent_ms_ago: u32,
    /// The same for data that was received.
    pub received_ms_ago: u32,
}

/// Finds single sockets of the network namespace in which it was made. One thread may use it at a time.
pub struct Finder(OwnedFd);

impl Finder {
    pub fn new() -> Result<Finder, Errno> {
        open().map(Finder)
    }

    /// The TCP socket with these addresses, or else a listener at the first.
    pub fn tcp(&self, local: SocketAddr, remote: SocketAddr) -> Option<(InetSocket, Counts)> {
        let request = of_one(libc::IPPROTO_TCP, 1 << (INFO - 1), local, remote);
        self.find(&request, |payload| {
            let (_, info) = attributes(payload.get(72..)?).into_iter().find(|(kind, _)| *kind == INFO)?;
            let count = |at: usize| Some(u64::from_ne_bytes(*info.get(at..)?.first_chunk()?));
            let at = super::socket::RECEIVED_AT;
            Some((inet_socket(payload)?, Counts { acknowledged: count(at - 8)?, received: count(at)? }))
        })
    }

    /// The inode number of the socket that would get a datagram of UDP for this address.
    pub fn udp_receiver(&self, to: SocketAddr) -> Option<u32> {
        // For UDP, the sender comes first (`udp_dump_one`, net/ipv4/udp_diag.c).
        let request = of_one(libc::IPPROTO_UDP, 0, SocketAddr::new(to.ip(), 0), to);
        self.find(&request, inet_socket).map(|found| found.ino)
    }

    /// The Unix socket with this inode number, and the lengths of its queues.
    pub fn unix(&self, ino: u32) -> Option<UnixSocket> {
        /// `UDIAG_SHOW_RQLEN`.
        const SHOW: u32 = 0x10;
        let words = [libc::AF_UNIX as u32, u32::MAX, ino, SHOW];
        self.find(
            &Vec::from_iter(words.into_iter().flat_map(u32::to_le_bytes).chain(ANY_COOKIE)),
            unix_socket,
        )
    }

    fn find<T>(&self, request: &[u8], read: impl FnOnce(&[u8]) -> Option<T>) -> Option<T> {
        send(&self.0, SOCK_DIAG_BY_FAMILY, libc::NLM_F_REQUEST as u16, request).ok()?;
        let mut answer = [0; 2048];
        let got = recv(self.0.as_raw_fd(), &mut answer, MsgFlags::empty()).ok()?;
        message_of(&answer[..got])
            .filter(|(kind, ..)| *kind == SOCK_DIAG_BY_FAMILY)
            .and_then(|(_, payload, _)| read(payload))
    }
}

/// `struct inet_diag_req_v2` for one socket.
fn of_one(protocol: i32, extensions: u8, local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let mut request = vec![crate::socket_address::family(local) as u8, protocol as u8, extensions, 0];
    request.extend(
        u32::MAX
            .to_ne_bytes()
            .into_iter()
            .chain([local, remote].into_iter().flat_map(|at| at.port().to_be_bytes())),
    );
    for at in [local, remote] {
        request.extend(match at.ip() {
            IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
            IpAddr::V6(ip) => ip.octets(),
        });
    }
    request.extend([0; 4].into_iter().chain(ANY_COOKIE));
    request
}

fn open() -> Result<OwnedFd, Errno> {
    socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkSockDiag)
}

/// Sends a request to the kernel, and returns the socket at which the answer comes.
fn ask(kind: u16, flags: u16, request: &[u8]) -> Result<OwnedFd, Errno> {
    let netlink = open()?;
    send(&netlink, kind, flags, request).map(|()| netlink)
}

fn send(netlink: &OwnedFd, kind: u16, flags: u16, request: &[u8]) -> Result<(), Errno> {
    let mut message = ((request.len() + 16) as u32).to_ne_bytes().to_vec();
    message.extend_from_slice(&kind.to_ne_bytes());
    message.extend_from_slice(&flags.to_ne_bytes());
    message.extend_from_slice(&[0; 8]);
    message.extend_from_slice(request);
    sendto(netlink.as_raw_fd(), &message, &NetlinkAddr::new(0, 0), MsgFlags::empty()).map(drop)
}

fn dump(request: &[u8], mut each: impl FnMut(&[u8])) -> Result<(), Errno> {
    let netlink = ask(SOCK_DIAG_BY_FAMILY, DUMP, request)?;
    let mut buffer = vec![0; ROOM];
    let mut count = 0;
    loop {
        let got = recv(netlink.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let mut rest = &buffer[..got];
        while let Some((kind, payload, next)) = message_of(rest) {
            match kind {
                NLMSG_DONE => return Ok(()),
                NLMSG_ERROR => return Err(error(payload)),
                SOCK_DIAG_BY_FAMILY if count < MAX_SOCKETS => {
                    count += 1;
                    each(payload);
                }
                _ => {}
            }
            rest = next;
        }
        if got == 0 {
            return Err(Errno::EPROTO);
        }
    }
}

/// The error in a `struct nlmsgerr`.
fn error(payload: &[u8]) -> Errno {
    Errno::from_raw(word(payload, 0).map_or(0, |code| (code as i32).wrapping_neg()))
}

/// Splits off the first message (`struct nlmsghdr`): its type, its payload, and the bytes behind it.
fn message_of(bytes: &[u8]) -> Option<(u16, &[u8], &[u8])> {
    let len = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
    let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
    let payload = bytes.get(16..len)?;
    Some((kind, payload, bytes.get(len.next_multiple_of(4)..).unwrap_or_default()))
}

/// Type and value of each `struct nlattr`.
fn attributes(mut bytes: &[u8]) -> Vec<(u16, &[u8])> {
    let mut out = Vec::new();
    while let Some(head) = bytes.get(..4) {
        let len = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let kind = u16::from_ne_bytes([head[2], head[3]]);
        let Some(value) = bytes.get(4..len) else { break };
        out.push((kind, value));
        bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    out
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// All Unix sockets of this network namespace.
pub fn unix_sockets() -> Result<Vec<UnixSocket>, Errno> {
    // UDIAG_SHOW_NAME, VFS, PEER, ICONS, RQLEN.
    const SHOW: u32 = 0x1f;
    let mut request = vec![libc::AF_UNIX as u8, 0, 0, 0];
    request.extend_from_slice(&u32::MAX.to_ne_bytes());
    request.extend_from_slice(&[0; 4]);
    request.extend_from_slice(&SHOW.to_ne_bytes());
    request.extend_from_slice(&[0; 8]);
    let mut out = Vec::new();
    dump(&request, |payload| out.extend(unix_socket(payload)))?;
    Ok(out)
}

fn unix_socket(payload: &[u8]) -> Option<UnixSocket> {
    let mut socket = UnixSocket {
        kind: *payload.get(1)?,
        state: *payload.get(2)?,
        ino: word(payload, 4)?,
        ..UnixSocket::default()
    };
    for (kind, value) in attributes(payload.get(16..)?) {
        match kind {
            // A path that was bound with its final NUL has it here too.
            0 if value.first() != Some(&0) => {
                socket.name = value.strip_suffix(&[0]).unwrap_or(value).to_vec();
            }
            0 => socket.name = value.to_vec(),
            1 => socket.file = word(value, 0).zip(word(value, 4)),
            2 => socket.peer = word(value, 0),
            3 => socket.waiting = (0..value.len() / 4).filter_map(|n| word(value, n * 4)).collect(),
            4 => (socket.incoming, socket.outgoing) = word(value, 0).zip(word(value, 4)).unwrap_or_default(),
            6 => socket.shutdown = value.first().copied().unwrap_or(0),
            _ => {}
        }
    }
    Some(socket)
}

/// All bound sockets of this network namespace with a family (`AF_INET`, `AF_INET6`) and protocol (`IPPROTO_TCP`,
/// `IPPROTO_UDP`).
pub fn inet_sockets(family: u8, protocol: u8) -> Result<Vec<InetSocket>, Errno> {
    in_states(family, protocol, u32::MAX)
}

/// The TCP sockets of both families whose states have their bits in `states`.
pub fn tcp_sockets(states: u32) -> Result<Vec<InetSocket>, Errno> {
    let [four, six] = [libc::AF_INET, libc::AF_INET6]
        .map(|family| in_states(family as u8, libc::IPPROTO_TCP as u8, states));
    Ok([four?, six?].concat())
}

/// Like [`tcp_sockets`], with their figures. A socket in `TIME_WAIT` or `SYN_RECV` has none, and is left out.
pub fn tcp_figures(states: u32) -> Result<Vec<(InetSocket, Figures)>, Errno> {
    let mut out = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let request = of_all(family as u8, libc::IPPROTO_TCP as u8, 1 << (INFO - 1), states);
        dump(&request, |payload| out.extend(inet_socket(payload).zip(figures(payload))))?;
    }
    Ok(out)
}

/// Reads `struct tcp_info` (include/uapi/linux/tcp.h) in the attributes of a socket.
fn figures(payload: &[u8]) -> Option<Figures> {
    let (_, info) = attributes(payload.get(72..)?).into_iter().find(|(kind, _)| *kind == INFO)?;
    let count = |at: usize| Some(u64::from_ne_bytes(*info.get(at..)?.first_chunk()?));
    let received = count(super::socket::RECEIVED_AT)?;
    Some(Figures {
        sent: count(200)?,
        received,
        rtt_us: word(info, 68)?,
        retransmits: word(info, 100)?,
        sent_ms_ago: word(info, 44)?,
        received_ms_ago: word(info, 52)?,
    })
}

/// `struct inet_diag_req_v2` for all sockets in these states.
fn of_all(family: u8, protocol: u8, extensions: u8, states: u32) -> Vec<u8> {
    [&[family, protocol, extensions, 0][..], &states.to_ne_bytes(), &[0; 48]].concat()
}

fn in_states(family: u8, protocol: u8, states: u32) -> Result<Vec<InetSocket>, Errno> {
    let mut out = Vec::new();
    dump(&of_all(family, protocol, 0, states), |payload| out.extend(inet_socket(payload)))?;
    Ok(out)
}

/// Ends a TCP socket (`SOCK_DESTROY`), for example one in `TIME_WAIT`, which blocks its address for a minute only
/// because it was closed first. Needs CAP_NET_ADMIN, and a kernel with `CONFIG_INET_DIAG_DESTROY`.
pub fn destroy_tcp(socket: &InetSocket) -> Result<(), Errno> {
    let mut request = vec![socket.family, libc::IPPROTO_TCP as u8, 0, 0];
    request.extend_from_slice(&u32::MAX.to_ne_bytes());
    request.extend_from_slice(&socket.id);
    let netlink = ask(SOCK_DESTROY, ACKNOWLEDGE, &request)?;
    let mut buffer = vec![0; ROOM];
    let got = recv(netlink.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
    match message_of(&buffer[..got]) {
        Some((NLMSG_ERROR, payload, _)) if word(payload, 0) == Some(0) => Ok(()),
        Some((NLMSG_ERROR, payload, _)) => Err(error(payload)),
        _ => Err(Errno::EPROTO),
    }
}

/// Parses a `struct inet_diag_msg`, and the attributes `INET_DIAG_SHUTDOWN`, `_SKV6ONLY` and `_MD5SIG`.
fn inet_socket(payload: &[u8]) -> Option<InetSocket> {
    let port = |at: usize| Some(u16::from_be_bytes(payload.get(at..at + 2)?.try_into().ok()?));
    let address = |at: usize| <[u8; 16]>::try_from(payload.get(at..at + 16)?).ok();
    let extra = attributes(payload.get(72..).unwrap_or_default());
    let shutdown = extra.iter().find(|(kind, _)| *kind == 8).and_then(|(_, value)| value.first().copied());
    Some(InetSocket {
        family: *payload.first()?,
        state: *payload.get(1)?,
        local: (address(8)?, port(4)?),
        remote: (address(24)?, port(6)?),
        incoming: word(payload, 56)?,
        outgoing: word(payload, 60)?,
        uid: word(payload, 64)?,
        ino: word(payload, 68)?,
        shutdown: shutdown.unwrap_or(0),
        signed: extra.iter().any(|(kind, value)| *kind == 18 && !value.is_empty()),
        is_v6_only: extra.contains(&(11, &[1])),
        id: payload.get(4..52)?.try_into().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::os::fd::AsFd;
    use std::os::linux::fs::MetadataExt;

    fn ino(socket: &impl AsRawFd) -> u32 {
        let path = format!("/proc/self/fd/{}", socket.as_raw_fd());
        std::fs::metadata(path).expect("there").st_ino() as u32
    }

    proptest! {
        #[test]
        fn never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = (message_of(&bytes), attributes(&bytes), unix_socket(&bytes), inet_socket(&bytes), figures(&bytes));
        }
    }

    #[test]
    fn who_is_connected_with_whom() {
        let (a, b) = crate::socket::pair(libc::AF_UNIX, libc::SOCK_STREAM, 0).expect("a pair");
        nix::unistd::write(&a, b"123").expect("writes");
        let find = |wanted: u32| {
            unix_sockets().expect("told").into_iter().find(|socket| socket.ino == wanted).expect("is there")
        };
        let found = find(ino(&b));
        assert_eq!((found.peer, found.incoming, found.state), (Some(ino(&a)), 3, 1));
        drop(a);
        let found = find(ino(&b));
        assert_eq!((found.peer, found.shutdown), (Some(0), 3));
        let listener = std::os::unix::net::UnixListener::bind_addr(
            &<std::os::unix::net::SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(
                format!("sock_diag {}", std::process::id()),
            )
            .expect("a name"),
        )
        .expect("binds");
        let name = crate::socket::name(listener.as_fd()).expect("its name");
        let client = crate::socket::make(libc::AF_UNIX, libc::SOCK_STREAM, 0).expect("a socket");
        crate::socket::connect(client.as_fd(), &name).expect("connects");
        let found = find(ino(&listener));
        assert_eq!((found.waiting, found.name, found.state), (vec![ino(&client)], name[2..].to_vec(), 10));
        assert_eq!(find(ino(&client)).peer, Some(0));
    }

    #[test]
    fn an_internet_socket() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
        let found = inet_sockets(libc::AF_INET as u8, libc::IPPROTO_TCP as u8).expect("told");
        let found = found.iter().find(|socket| socket.ino == ino(&listener)).expect("is there");
        assert_eq!((found.local(), found.state), (listener.local_addr().expect("its address"), 10));
    }
}
