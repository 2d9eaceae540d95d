//! The address that a job has as its own (`mosrun --address`), with its TCP connections to others. Only processes between nodes have it.

use super::sockets::SocketOption;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};

/// The address, and what the kernel knows of its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnAddressImage {
    /// The address.
    pub ip: IpAddr,
    /// The connections that processes have, by the rising inode numbers of their [`super::FileKind::OwnConnection`].
    pub connections: Vec<(u64, Connection)>,
    /// The connections that wait to be accepted, oldest first at each listener.
    pub unaccepted: Vec<Connection>,
    /// Neighbours on the local network, with their Ethernet addresses.
    pub neighbours: Vec<(IpAddr, [u8; 6])>,
}

/// One end of a TCP connection. The names of its numbers are those of RFC 9293.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// The socket's own address.
    pub local: SocketAddr,
    /// The address of its peer.
    pub remote: SocketAddr,
    /// The handshake is not over.
    pub is_opening: bool,
    /// Data that the process has written, and the peer has not acknowledged.
    pub outgoing: Stream,
    /// The sequence numbers at the end of `outgoing` that were never sent. A FIN counts as one.
    pub unsent: u32,
    /// The peer has acknowledged the FIN of `outgoing`.
    pub is_end_acknowledged: bool,
    /// Data that has come, and that the process has not read.
    pub incoming: Stream,
    /// shutdown(2) has closed the socket for receiving.
    pub is_deaf: bool,
    /// The terms that the handshake has settled.
    pub terms: Terms,
    /// The windows of both ends.
    pub window: Window,
    /// The smoothed round-trip time, µs.
    pub rtt_us: u32,
    /// The options that a new socket has otherwise.
    pub options: Vec<SocketOption>,
    /// The code of a classic filter.
    pub filter: Vec<u8>,
}

/// The queued part of one direction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stream {
    /// The sequence number of the first byte.
    pub first: u32,
    /// The bytes.
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
    /// A FIN follows them.
    pub is_ended: bool,
}

impl Stream {
    /// The sequence number behind the data, which a FIN has.
    pub fn behind_data(&self) -> u32 {
        self.first.wrapping_add(self.data.len() as u32)
    }

    /// The sequence number behind the data and the FIN.
    pub fn next(&self) -> u32 {
        self.behind_data().wrapping_add(self.is_ended.into())
    }
}

/// The options of a handshake.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// The largest segment that the peer takes, bytes.
    pub mss: u16,
    /// The shifts of the peer's window and of the own one.
    pub scales: Option<(u8, u8)>,
    /// Selective acknowledgements are permitted.
    pub has_sack: bool,
    /// The clock of the socket's time stamps, ms.
    pub timestamp: Option<u32>,
}

/// `struct tcp_repair_window`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The sequence number of the segment that has last changed `snd_wnd`.
    pub snd_wl1: u32,
    /// The peer's window, bytes.
    pub snd_wnd: u32,
    /// The largest window that the peer has had.
    pub max_window: u32,
    /// The own window, as the peer was last told it.
    pub rcv_wnd: u32,
    /// The sequence number from which that counts.
    pub rcv_wup: u32,
}
