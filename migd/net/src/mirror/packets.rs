//! The messages between the two pumps. A frame of the link has a list of them.

use super::direct::{Note, Origins};
use checkpoint::image::sockets::SocketOption;
use checkpoint::inspect::sockets::file_number;
use linux::{socket, socket_address as address};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;

/// Names a connection on all nodes. It is the handle of the real socket in the home view.
pub type Id = u64;

/// The most bytes in one [`Part`].
pub const PART: usize = 256 << 10;

/// The addresses of a TCP connection, as its program sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ends {
    /// The family of the program's socket. One of IPv6 may have addresses of IPv4.
    pub family: i32,
    pub local: SocketAddr,
    pub peer: SocketAddr,
}

impl Ends {
    /// The ends of a socket that is connected, has been, or is being connected. `None`: it is none of these, or it is bound to a link.
    pub fn of(socket: BorrowedFd<'_>) -> Option<Ends> {
        let local = socket::name(socket).ok()?;
        // Unlike getpeername(2), this option tells the peer in every state.
        let peer = socket::option(socket, libc::SOL_SOCKET, libc::SO_PEERNAME, local.len()).ok()?;
        let family = u16::from_ne_bytes(*local.first_chunk()?).into();
        let [local, peer] =
            [local, peer].map(|name| address::read(&name).filter(|at| !address::is_scoped(at.ip())));
        Some(Ends { family, local: local?, peer: peer? })
    }

    /// Whether the addresses show no sign that the peer is on the same machine.
    pub fn leads_out(&self) -> bool {
        let [local, peer] = [self.local, self.peer].map(|at| at.ip().to_canonical());
        local != peer && !local.is_loopback() && !peer.is_loopback()
    }

    /// Whether the peer is a process of home's too, and the connection could take a [direct path](super::direct).
    pub fn may_go_directly(&self) -> bool {
        self.peer.is_ipv4() && (self.peer.ip().is_loopback() || self.peer.ip() == self.local.ip())
    }
}

/// What a host needs to make a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// `None` for a Unix stream.
    pub ends: Option<Ends>,
    /// See [`super::options`].
    pub options: Vec<SocketOption>,
    /// The user and group that own the socket.
    pub owner: (u32, u32),
    pub stage: Stage,
}

impl Description {
    pub fn family(&self) -> i32 {
        self.ends.map_or(libc::AF_UNIX, |ends| ends.family)
    }
}

/// How far a connection has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The program has yet to learn whether the connection was made.
    Connecting,
    /// The program has learned that it was not.
    Unconnected,
    Open,
    /// The program can send no more.
    Shut,
}

/// Names a listening socket on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Listener {
    Tcp { family: i32, at: SocketAddr },
    Unix { name: Vec<u8>, file: Option<u32> },
}

impl Listener {
    /// `None`: the socket is no listening stream.
    pub fn of(socket: BorrowedFd<'_>) -> Option<Listener> {
        let number = |name| socket::number(socket, libc::SOL_SOCKET, name).ok();
        (number(libc::SO_ACCEPTCONN)? == 1 && number(libc::SO_TYPE)? == libc::SOCK_STREAM).then_some(())?;
        let name = socket::name(socket).ok()?;
        Some(match u16::from_ne_bytes(*name.first_chunk()?).into() {
            libc::AF_UNIX => Listener::Unix { file: file_number(socket), name },
            family => Listener::Tcp { family, at: address::read(&name)? },
        })
    }
}

/// Bytes that a guest has written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
    /// The one byte was sent with `MSG_OOB`.
    pub is_urgent: bool,
    /// For a Unix stream: the writer's PID at home, its user and its group.
    pub writer: Option<(i32, (u32, u32))>,
}

/// A datagram of UDP.
#[derive(Debug, Serialize, Deserialize)]
pub struct Datagram {
    pub from: SocketAddr,
    pub to: SocketAddr,
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// A message of a host's pump. Counts of bytes begin with the guests' stay on that host.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToHome {
    /// The mirror of a connection that a guest has begun is ready.
    Attach(Id),
    Data(Id, Part),
    /// The guest sends no more.
    End(Id),
    /// The guest has read so many bytes.
    Read(Id, u64),
    SetOption(Id, SocketOption),
    /// The guest has taken the socket's error.
    TookError(Id),
    /// The guest has shut the socket down for reading.
    ReadsNoMore(Id),
    /// The last descriptor is closed.
    Close {
        id: Id,
        resets: bool,
    },
    /// The guests are frozen, and home has been told all about their mirrors.
    Frozen,
    /// A guest is in accept(2). The options are those that a connection inherits.
    Accept {
        ticket: u64,
        listener: Listener,
        options: Vec<SocketOption>,
    },
    /// A bell has not reached its listener, or was not answered.
    Unheard(Listener),
    /// A connected socket has sent this.
    Datagram(Datagram),
    /// For the host of the connection's other end.
    Note(Id, Note),
    /// The host is done with a pairing. It says so once for each. `has_failed`: the next attempt should wait.
    Unpair {
        id: Id,
        has_failed: bool,
    },
    /// A guest uses locks, so no connection is to be paired any more.
    UsesLocks,
}

/// A message of home's pump.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToHost {
    /// Precedes the freeze of a move.
    Expect(Ends),
    /// Precedes the image of a move.
    Describe(Id, Description),
    /// The result of connect(2): 0, or an error.
    Connected(Id, i32),
    Data(Id, #[serde(with = "serde_bytes")] Vec<u8>),
    /// The peer sends no more.
    End(Id),
    /// The peer takes no more: it has reset a TCP connection, or closed a Unix stream.
    Reset(Id),
    /// The real socket has taken so many bytes.
    Written(Id, u64),
    /// A datagram has come, with this TTL and TOS.
    Datagram {
        datagram: Datagram,
        hops: u8,
        class: u8,
    },
    /// A datagram of a guest's has not arrived.
    Unreachable {
        local: SocketAddr,
        peer: SocketAddr,
        errno: i32,
    },
    /// A program of home's receives datagrams at this address of its loopback device.
    Served(SocketAddr),
    /// A client waits.
    Ring(Listener),
    /// The new connection with its peer's `struct sockaddr`, or the error of accept(2).
    Accepted {
        ticket: u64,
        result: Result<(Id, Description, Vec<u8>), i32>,
    },
    /// The other end of the connection has a mirror too, whose host gets the notes.
    Paired(Id, Origins),
    Note(Id, Note),
    /// No further note will come.
    Unpaired(Id),
}

/// A message that may have bytes of a program's.
pub trait Packet: Serialize {
    fn bytes(&self) -> usize;
}

impl Packet for ToHome {
    fn bytes(&self) -> usize {
        match self {
            ToHome::Data(_, Part { bytes, .. }) | ToHome::Datagram(Datagram { bytes, .. }) => bytes.len(),
            ToHome::Note(_, note) => note.bytes(),
            _ => 0,
        }
    }
}

impl Packet for ToHost {
    fn bytes(&self) -> usize {
        match self {
            ToHost::Data(_, bytes) | ToHost::Datagram { datagram: Datagram { bytes, .. }, .. } => bytes.len(),
            ToHost::Note(_, note) => note.bytes(),
            _ => 0,
        }
    }
}
