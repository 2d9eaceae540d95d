//! The direct path: two mirrors whose real sockets are connected with each other exchange their segments from host to host.
//!
//! ```text
//! guest ── mirror ── filter ══ tunnel ══ filter ── mirror ── guest
//! ```
//!
//! The guests run all the time. Their hosts agree by [`Note`]s, which the two home shepherds pass on.
//!
//! | stage | each host |
//! |---|---|
//! | probing | offers a *lane* of its tunnel, and waits until probes have gone both ways |
//! | sealing | has its far end take no further byte, tells where the stream has stopped, and waits until its guest has all before the peer's stop |
//! | direct | has no far end. The guest's kernel sends again what that had not taken, now into the tunnel |
//! | parting | closes its lane, tells how much has come through it, and makes a new far end that begins behind the peer's count |
//!
//! A host parts before a freeze, at the end of either direction, and when probes stop. The real sockets must be complete again then. So a
//! host returns the bytes that its guest has got directly and not read, the peer sends these through home, and the first host skips them.
//! A host that has not reached the third stage has nothing to tell, and just ends the pairing.

mod cipher;
mod devices;
mod tunnel;

pub use tunnel::{FIRST_KEY, Tunnel};

use linux::bpf::redirect::Label;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The largest segment of a mirror that may take the path. With the headers of VXLAN, it fits into a packet of 1,500 bytes.
pub const SEGMENT: u16 = 1410;

/// The network between the hosts.
#[derive(Debug, Clone, Copy)]
pub struct Underlay {
    /// The address at which this node was reached. VXLAN takes the port of UDP that has the same number.
    pub own: SocketAddr,
    /// The setting `trusted_network`.
    pub is_trusted: bool,
}

/// The sequence numbers that a real socket has for the first byte from its present host, and for the first one to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origins {
    pub sent: u32,
    pub received: u32,
}

/// The way into a host's lane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entrance {
    label: Label,
    /// The address for encrypted datagrams, and their key.
    sealed: (SocketAddr, cipher::Key),
    /// The address and the network identifier of VXLAN, if the host trusts the network.
    plain: Option<(SocketAddr, u32)>,
}

/// How a mirror counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbering {
    /// These turn the sequence numbers that the mirror sends, and those that it expects, into the real sockets'.
    pub to_real: Origins,
    /// The scale of windows, in both directions.
    pub scale: u32,
}

/// A message from host to host.
#[derive(Debug, Serialize, Deserialize)]
pub enum Note {
    Offer(Entrance, Numbering),
    /// The stream through home stops before this sequence number of the real sockets.
    Sealed(u32),
    /// The next of the bytes that the sender's guest has got directly and not read.
    Unread(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The sender has got so many bytes directly, and takes no more.
    Parted(u64),
}

impl Note {
    /// The most bytes of a program's in one note.
    pub const MOST: usize = 60 << 10;

    pub fn bytes(&self) -> usize {
        if let Note::Unread(bytes) = self { bytes.len() } else { 0 }
    }
}
