//! The questions about sockets that a host asks home, and their answers.

use crate::datagrams::{Extras, Sender};
use checkpoint::image::sockets::SocketOption;
use linux::{netdevice, socket};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;
use wire::parcel::{Message, Traits};
use wire::session::{AT_HOME_ONLY, Reply};

/// A socket that a guest has made, and has not used yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewSocket {
    /// `AF_INET`, `AF_INET6`, `AF_UNIX`, or `AF_NETLINK` for rtnetlink(7).
    pub family: i32,
    /// `SOCK_STREAM` or `SOCK_DGRAM`; for rtnetlink also `SOCK_RAW`.
    pub kind: i32,
    /// The options that the guest has set, as setsockopt(2) takes them.
    pub options: Vec<SocketOption>,
    /// For a Unix socket: its server's address. The deputy connects, as the server asks who has done that.
    /// For any other: its own address, if it has one.
    pub to: Vec<u8>,
    /// The guest's PID at home.
    pub owner: i32,
    pub person: (u32, u32),
}

/// A call on a socket at home. Only [`SocketRequest::Await`] waits.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum SocketRequest {
    /// getsockname(2).
    Name,
    /// getpeername(2).
    PeerName,
    /// shutdown(2).
    Shutdown(i32),
    /// Any other call. Home only tells whether the file is a socket.
    Other,
    /// send(2), of which a stream takes as much as it has room for.
    SendPart {
        /// The next bytes of the call.
        sent: Sent,
        /// The call has no other bytes, so these may be a datagram.
        is_all: bool,
        /// The call has sent bytes already.
        is_rest: bool,
    },
    /// connect(2) to this address. The call is made again to learn how it has ended.
    Connect(Vec<u8>),
    /// Waits a short while for the socket. The answer is a [`Waited`].
    Await {
        /// The wait is for room, and not for bytes.
        sends: bool,
    },
    /// getsockopt(2).
    Option {
        level: i32,
        name: i32,
        /// The caller's room, bytes.
        room: u32,
    },
    /// setsockopt(2).
    SetOption(SocketOption),
    /// sendto(2) of a datagram of UDP, or of a [`linux::netdevice::List`].
    SendTo {
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
        /// Its receiver: `struct sockaddr`.
        to: Vec<u8>,
    },
    /// recvfrom(2). The answer is a [`Received`].
    ReceiveFrom {
        /// The caller's room, bytes.
        most: u32,
        /// The bytes stay in the socket.
        peeks: bool,
    },
}

/// Bytes that a guest sends.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Sent {
    /// The sender's PID at home.
    pub owner: i32,
    /// The sender's user and group.
    pub person: (u32, u32),
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

impl SocketRequest {
    /// Whether the request sends or receives.
    pub fn moves_bytes(&self) -> bool {
        matches!(self, Self::SendPart { .. } | Self::SendTo { .. } | Self::ReceiveFrom { .. })
    }

    /// Whether the request would have another answer the second time.
    pub fn happens_once(&self) -> bool {
        self.moves_bytes()
            || matches!(
                self,
                Self::Connect(_) | Self::Option { level: libc::SOL_SOCKET, name: libc::SO_ERROR, .. }
            )
    }
}

/// The answer to [`SocketRequest::ReceiveFrom`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Received {
    /// The bytes, as far as the caller has room.
    pub bytes: Vec<u8>,
    /// The sender's `struct sockaddr`, if the socket tells it.
    pub from: Vec<u8>,
    /// The answer has no room for all bytes that wait in a stream.
    pub has_more: bool,
    /// For a datagram: its length, or at least one byte more than `bytes` if it was cut.
    pub datagram: Option<u32>,
}

/// Behind the bytes come the address, its length, and the length of the datagram.
impl From<Received> for Reply {
    fn from(Received { mut bytes, from, has_more, datagram }: Received) -> Reply {
        bytes.extend(
            from.iter().copied().chain([from.len() as u8]).chain(datagram.unwrap_or(u32::MAX).to_le_bytes()),
        );
        Reply { result: has_more.into(), bytes }
    }
}

impl Received {
    pub fn of(Reply { result, mut bytes }: Reply) -> Option<Received> {
        let (&[length, ref datagram @ ..], rest) = (bytes.last_chunk::<5>()?, bytes.len() - 5);
        let (end, datagram) = (rest.checked_sub(length.into())?, u32::from_le_bytes(*datagram));
        let from = bytes[end..rest].to_vec();
        bytes.truncate(end);
        Some(Received {
            bytes,
            from,
            has_more: result == 1,
            datagram: (datagram != u32::MAX).then_some(datagram),
        })
    }
}

/// The answer to [`SocketRequest::Await`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waited {
    /// A call would not wait now.
    pub is_ready: bool,
    /// The time after which a call gives up.
    pub time_out: Option<Duration>,
}

impl From<Waited> for Reply {
    fn from(Waited { is_ready, time_out }: Waited) -> Reply {
        let micros = time_out.map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
        Reply { result: is_ready.into(), bytes: micros.map(|it| it.to_le_bytes().into()).unwrap_or_default() }
    }
}

impl From<Reply> for Waited {
    fn from(Reply { result, bytes }: Reply) -> Waited {
        let time_out = bytes.first_chunk().map(|micros| Duration::from_micros(u64::from_le_bytes(*micros)));
        Waited { is_ready: result == 1, time_out }
    }
}

/// A guest's question about sockets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// An address of home's, or the name of a Unix socket.
    Address(AddressRequest),
    /// A thread is about to bind a Unix socket to a path.
    Bind {
        /// The thread, as the requests of the home view number it.
        thread: u32,
        /// Handle of the directory at which the path begins.
        directory: u64,
        endpoint: Endpoint,
    },
    /// Whether the file with this handle is that of a socket of the job: 1, or 0.
    IsOwnSocket(u64),
    /// Whether home's kernel has multipath TCP: 1, or 0.
    HasMultipath,
    /// A call on a socket that has stayed at home.
    Socket { handle: u64, request: SocketRequest },
    /// Makes a socket that takes the place of a guest's own. The answer has the path of the new handle.
    NewSocket(NewSocket),
    /// Makes a stream whose [mirror](crate::mirror) is the guest's own socket. One of TCP begins to connect to this `struct sockaddr`. The
    /// answer has its [`crate::mirror::Id`], and its [`crate::mirror::Description`] as bytes.
    Connect(NewSocket, Vec<u8>),
    /// Sends a datagram of UDP.
    SendDatagram {
        from: Sender,
        to: SocketAddr,
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
        extras: Extras,
    },
    /// Connects the stand-in of a socket of UDP to this `struct sockaddr`. The answer has the address that it has then.
    ConnectDatagrams { own: Sender, peer: Vec<u8> },
}

impl Message for Question {
    const NAME: &'static str = "sockets";

    fn traits(&self) -> Traits {
        match self {
            Question::Address(AddressRequest::Release(_)) => {
                Traits { needs_deputy: true, releases: true, ..Traits::NONE }
            }
            // A deputy may still have a socket that its guest has closed.
            Question::Address(AddressRequest::Hold(_) | AddressRequest::TryRoutePort(_)) => {
                Traits { holds_freeze: true, follows_closes: true, ..Traits::NONE }
            }
            Question::Address(_)
            | Question::Bind { .. }
            | Question::IsOwnSocket(_)
            | Question::HasMultipath => Traits { holds_freeze: true, ..Traits::NONE },
            Question::Socket { request, .. } => {
                Traits { needs_deputy: request.happens_once(), ..Traits::DEPUTY_CALL }
            }
            Question::NewSocket(_)
            | Question::Connect(..)
            | Question::SendDatagram { .. }
            | Question::ConnectDatagrams { .. } => Traits::DEPUTY_CALL,
        }
    }
}

/// A socket of a guest, as home needs to know it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// `SOCK_STREAM` or `SOCK_DGRAM`.
    pub kind: i32,
    /// `SO_PROTOCOL`.
    pub protocol: i32,
    /// The address: `struct sockaddr`.
    pub name: Vec<u8>,
    /// Values of the options that decide whether the address can be taken: level, name, value.
    pub sharing: Vec<(i32, i32, i32)>,
    /// The number of a Unix socket's file, once it has one.
    pub file: Option<u32>,
    /// The user and group who take the address.
    pub person: (u32, u32),
}

/// A question to home about one of its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressRequest {
    /// Takes the address for the guest. The answer has the address with its port.
    Hold(Endpoint),
    /// Listens at an address that was taken, with this backlog.
    Listen(Endpoint, i32),
    /// Whether a program at home can be reached at the address: 1, or 0.
    IsServed(Endpoint),
    /// Whether home itself has the address of this `struct sockaddr`: 1, or 0.
    IsHere(Vec<u8>),
    /// Addresses of home, without those of the loopback device: each 16 bytes, IPv4 mapped into IPv6.
    List,
    /// Gives up addresses whose sockets the guests have closed.
    Release(Vec<Name>),
    /// A question about home's devices. The answer has the bytes that the request fills in.
    Device(DeviceRequest),
    /// Fails with `EADDRINUSE` if a socket of rtnetlink(7) at home has this port.
    TryRoutePort(u32),
}

/// The kind of a socket, and its `struct sockaddr`.
pub type Name = (i32, Vec<u8>);

/// A request of netdevice(7) that only reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRequest {
    /// The family of the guest's socket, on which some answers depend.
    pub family: i32,
    /// The request of ioctl(2).
    pub request: u32,
    /// `struct ifreq`. `SIOCGIFCONF` has none.
    pub question: Vec<u8>,
    pub person: (u32, u32),
}

impl DeviceRequest {
    /// Makes the request on this node. The thread must have the guest's rights: an unknown name may load a module (`dev_load`).
    pub fn answer(&self) -> Result<Vec<u8>, Errno> {
        let is_usual = [libc::AF_INET, libc::AF_INET6, libc::AF_UNIX].contains(&self.family);
        let socket = is_usual.then(|| socket::make(self.family, libc::SOCK_DGRAM, 0).ok()).flatten();
        let socket = socket.ok_or(AT_HOME_ONLY)?;
        match self.request.into() {
            libc::SIOCGIFCONF => netdevice::addresses(socket.as_fd()),
            _ => netdevice::ask(socket.as_fd(), self.request, &self.question),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_read_as_they_were_written() {
        let datagram = Received { bytes: vec![1, 2], from: vec![9; 28], has_more: false, datagram: Some(70) };
        for one in [Received::default(), Received { has_more: true, ..Received::default() }, datagram] {
            assert_eq!(Received::of(one.clone().into()), Some(one));
        }
        for short in [vec![], vec![0; 4], vec![1, 0, 0, 0, 0]] {
            assert_eq!(Received::of(Reply { result: 0, bytes: short }), None);
        }
        for time_out in [None, Some(Duration::from_micros(1500))] {
            let waited = Waited { is_ready: time_out.is_none(), time_out };
            assert_eq!(Waited::from(Reply::from(waited)), waited);
        }
    }
}
