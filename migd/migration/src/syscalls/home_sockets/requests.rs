//! The questions about sockets that a host asks home, and their answers.

use crate::messages::session::Reply;
use checkpoint::image::sockets::SocketOption;
use serde::{Deserialize, Serialize};
use std::time::Duration;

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
    /// The guest's user and group.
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
        /// The protocol.
        level: i32,
        /// The option.
        name: i32,
        /// The caller's room, bytes.
        room: u32,
    },
    /// setsockopt(2).
    SetOption(SocketOption),
    /// sendto(2) of a datagram of UDP, or of a [`linux::netdevice::List`].
    SendTo {
        /// The datagram.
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
    /// The bytes.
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
    pub(super) fn of(Reply { result, mut bytes }: Reply) -> Option<Received> {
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
