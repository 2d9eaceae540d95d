//! TCP segments that seem to come from a connection's peer. They take the loopback device, and never leave the namespace.

use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TcpHeader, TransportSlice};
use linux::{socket, socket_address, socket_message};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

/// The two addresses of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ends {
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

impl Ends {
    /// The header of a segment from the peer. Without `acknowledged` it has no flag.
    pub fn header(self, sequence: u32, acknowledged: Option<u32>, window: u16) -> TcpHeader {
        let mut header = TcpHeader::new(self.remote.port(), self.local.port(), sequence, window);
        (header.ack, header.acknowledgment_number) = (acknowledged.is_some(), acknowledged.unwrap_or(0));
        header
    }

    /// The connection and the header of a packet that this end has sent.
    pub fn of_sent(packet: &[u8]) -> Option<(Ends, TcpHeader)> {
        let sliced = SlicedPacket::from_ip(packet).ok()?;
        let Some(TransportSlice::Tcp(segment)) = sliced.transport else { return None };
        let (from, to): (IpAddr, IpAddr) = match sliced.net? {
            NetSlice::Ipv4(packet) => {
                (packet.header().source_addr().into(), packet.header().destination_addr().into())
            }
            NetSlice::Ipv6(packet) => {
                (packet.header().source_addr().into(), packet.header().destination_addr().into())
            }
            NetSlice::Arp(_) => return None,
        };
        let ends = Ends {
            local: (from, segment.source_port()).into(),
            remote: (to, segment.destination_port()).into(),
        };
        Some((ends, segment.to_header()))
    }
}

/// Sends such segments to one address.
pub struct Injector {
    socket: OwnedFd,
    to: Vec<u8>,
}

impl Injector {
    /// Opens a socket in the caller's namespace.
    pub fn open(ip: IpAddr) -> io::Result<Injector> {
        let to = SocketAddr::new(ip, 0);
        let family = socket_address::family(to);
        // With this protocol, the sender writes the header of IP (raw(7)).
        let socket = socket::make(family, libc::SOCK_RAW, libc::IPPROTO_RAW)?;
        Ok(Injector { socket, to: socket_address::write(family, to).ok_or(io::ErrorKind::InvalidInput)? })
    }

    pub fn send(&self, ends: Ends, header: TcpHeader, data: &[u8]) -> io::Result<()> {
        // A socket may demand that its peer is near (`IP_MINTTL`).
        const HOPS: u8 = 255;
        let head = match (ends.remote.ip(), ends.local.ip()) {
            (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), HOPS),
            (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), HOPS),
            _ => return Err(io::ErrorKind::InvalidInput.into()),
        };
        let mut packet = Vec::new();
        head.tcp_header(header).write_to_vec(&mut packet, data).map_err(io::Error::other)?;
        Ok(socket_message::send(self.socket.as_fd(), &packet, &self.to, &[], None).map(drop)?)
    }
}
