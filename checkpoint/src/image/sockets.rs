//! Sockets within a process or a tree: the image has both ends of each connection (unix(7), tcp(7), udp(7)).
//!
//! Sockets are identified by their inode numbers, as in [`OpenFile::stat`](super::OpenFile). Addresses and values of
//! options are the kernel's own bytes.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// Bound on the sockets of one image.
pub const MAX_SOCKETS: usize = 1 << 16;
/// Bound on the messages in one socket's queue.
pub const MAX_MESSAGES: usize = 1 << 16;

/// One socket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketImage {
    /// Inode number.
    pub ino: u64,
    /// `AF_*`.
    pub family: i32,
    /// `SOCK_STREAM`, `SOCK_DGRAM`, `SOCK_SEQPACKET`.
    pub kind: i32,
    /// `SO_PROTOCOL`.
    pub protocol: i32,
    /// Own address, from getsockname(2): `struct sockaddr`. For a Unix socket without a name, only the family.
    pub name: Vec<u8>,
    /// The file of a Unix socket's name, if it has one.
    pub file: Option<SocketFile>,
    /// The other end.
    pub peer: Peer,
    /// State of a listening socket.
    pub listening: Option<Listening>,
    /// Directions that shutdown(2) has closed: 1 receiving, 2 sending.
    pub shutdown: u8,
    /// `SO_PEERCRED`: the process that made the connection or the pair, or that listens.
    pub peer_ids: Option<Ids>,
    /// Received messages that the process has not read.
    pub queue: Vec<Message>,
    /// Options.
    pub options: Vec<SocketOption>,
    /// `SO_ATTACH_FILTER`: the classic filter's code, 8 bytes an instruction.
    pub filter: Vec<u8>,
    /// For TCP: data that the peer has sent and this socket has not received.
    pub underway: Vec<u8>,
    /// The peer's address, from getpeername(2), for TCP, UDP, and [`Peer::Server`]. Empty: not connected.
    pub peer_name: Vec<u8>,
    /// For TCP and UDP: the owner's user id (`st_uid`), which counts when sockets share an address (`SO_REUSEPORT`).
    pub owner: u32,
}

/// The file of a Unix socket's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketFile {
    /// The name does not lead to the socket: it was removed, or stands for another file.
    pub hidden: bool,
    /// The directory that a relative name is relative to. Between nodes: the file's [number](SocketFile::number).
    pub directory: Vec<u8>,
    /// `st_mode`, `st_uid`, `st_gid`.
    pub mode: (u32, u32, u32),
}

impl SocketFile {
    /// The file of a socket that moves between nodes. The file stays at home, so no restore makes its name.
    pub fn at_home(number: u32) -> SocketFile {
        SocketFile { hidden: true, directory: number.to_le_bytes().to_vec(), mode: (0, 0, 0) }
    }

    /// The number of a file that stays at home ([`crate::inspect::sockets::file_number`]).
    pub fn number(&self) -> Option<u32> {
        self.directory.as_slice().try_into().ok().map(u32::from_le_bytes)
    }
}

impl SocketImage {
    /// Whether others can connect or send to the socket, now or later, if it has an address.
    pub fn can_be_called(&self) -> bool {
        // Among datagram sockets, only a pair tells the process that made it.
        let is_of_pair = self.family == libc::AF_UNIX
            && self.peer_ids.is_some()
            && matches!(self.peer, Peer::Socket(_) | Peer::Gone { .. });
        self.peer == Peer::None || self.kind == libc::SOCK_DGRAM && !is_of_pair
    }
}

/// The other end of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Peer {
    /// The socket is not connected.
    #[default]
    None,
    /// This socket of the image.
    Socket(u64),
    /// This listening socket of the image, which has not accepted the connection yet.
    Waiting(u64),
    /// The peer was closed. For UDP: any socket that has the peer's address.
    Gone {
        /// For Unix sockets: the peer's address (getpeername(2)), if the kernel still tells it.
        name: Vec<u8>,
        /// The peer had not read everything: the next call on this socket reports `ECONNRESET`.
        reset: bool,
    },
    /// For Unix datagrams: a socket of a process outside the image. The restore connects to it again.
    Server {
        /// An address that leads to the socket. `peer_name` is the address that the socket itself has.
        name: Vec<u8>,
    },
    /// For TCP: a socket of a process outside the image. The connection ends: after the unread data comes
    /// `ECONNRESET`.
    Lost,
    /// For TCP and UDP: a peer has refused or reset the connection, which the socket has yet to report by this errno.
    /// Only processes between nodes, and the checkpoints of guests, have it.
    Failed(i32),
}

/// A listening socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listening {
    /// Argument of listen(2), as the kernel has limited it.
    pub backlog: u32,
    /// Sockets of the image whose connections wait to be accepted, oldest first.
    pub waiting: Vec<u64>,
}

/// The ids under which a process acted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ids {
    /// PID.
    pub pid: i32,
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

/// One message in a queue, or a part of a stream with its descriptors or credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The data.
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
    /// The sender's address; empty: the sender has none.
    pub from: Vec<u8>,
    /// Descriptors in flight, as indices into [`FilesImage::in_flight`](super::FilesImage).
    pub descriptors: Vec<u32>,
    /// `SCM_CREDENTIALS`.
    pub ids: Option<Ids>,
    /// Header fields of a UDP datagram.
    pub packet: Option<Packet>,
}

/// Header fields of a received UDP datagram.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packet {
    /// Destination address: `in_addr` or `in6_addr`.
    pub to: Vec<u8>,
    /// TTL (IPv4) or hop limit (IPv6).
    pub hops: u8,
    /// TOS (IPv4) or traffic class (IPv6).
    pub class: u8,
}

/// An option (getsockopt(2)).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketOption {
    /// `SOL_*`, `IPPROTO_*`.
    pub level: i32,
    /// The option's number at that level.
    pub name: i32,
    /// The value, as getsockopt(2) returns it.
    pub value: Vec<u8>,
}

/// A connection that waits to be accepted, and follows the image of a move ([`crate::dump::sockets::backlog`]).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unaccepted {
    /// The listening socket of the image.
    pub listener: u64,
    /// The client, which has no connection in the image. `None`: it was closed.
    pub client: Option<u64>,
    /// For TCP: the client's address, and the one that it has called.
    pub addresses: Option<(SocketAddr, SocketAddr)>,
    /// For Unix sockets: the process that has connected.
    pub ids: Option<Ids>,
    /// The messages that the client has sent.
    pub sent: Vec<Message>,
    /// The client's [`SocketImage::shutdown`].
    pub shutdown: u8,
    /// A closed client has reset its connection.
    pub reset: bool,
}
