//! Reads the packets of TCP on all devices of a network namespace (packet(7)).

use super::Ends;
use crate::job_address::gate::verdict;
use crate::rtnetlink::LOOPBACK;
use etherparse::{LaxNetSlice, LaxSlicedPacket, TransportSlice};
use linux::socket;
use nix::sys::socket::{ControlMessageOwned, LinkAddr, MsgFlags, recvmsg};
use nix::sys::time::{TimeVal, TimeValLike};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

pub struct Tap {
    /// Absent only while it is dropped.
    socket: Option<OwnedFd>,
    buffer: Vec<u8>,
}

pub struct Packet<'a> {
    /// Unix time, µs.
    pub at_us: u64,
    /// From its header of IP on.
    pub bytes: &'a [u8],
    pub payload: &'a [u8],
    /// Its connection as the sockets of this namespace have it. On the loopback device there are two.
    pub ends: [Option<Ends>; 2],
}

/// The sender, the receiver and the payload of a packet of TCP, which may be cut short.
fn parse(bytes: &[u8]) -> Option<(SocketAddr, SocketAddr, &[u8])> {
    let sliced = LaxSlicedPacket::from_ip(bytes).ok()?;
    let (from, to): (IpAddr, IpAddr) = match sliced.net? {
        LaxNetSlice::Ipv4(ip) => (ip.header().source_addr().into(), ip.header().destination_addr().into()),
        LaxNetSlice::Ipv6(ip) => (ip.header().source_addr().into(), ip.header().destination_addr().into()),
        LaxNetSlice::Arp(_) => return None,
    };
    let TransportSlice::Tcp(tcp) = sliced.transport? else { return None };
    Some((
        SocketAddr::new(from, tcp.source_port()),
        SocketAddr::new(to, tcp.destination_port()),
        tcp.payload(),
    ))
}

impl Tap {
    /// Opens a tap in the caller's namespace. It reads so many bytes of each packet, and the kernel keeps `room` bytes for it.
    pub fn open(length: u32, room: i32) -> io::Result<Tap> {
        let all = (libc::ETH_P_ALL as u16).to_be().into();
        let tap = socket::make(libc::AF_PACKET, libc::SOCK_DGRAM | libc::SOCK_NONBLOCK, all)?;
        socket::attach_filter(tap.as_fd(), &verdict(length))?;
        for (option, value) in [(libc::SO_RCVBUFFORCE, room), (libc::SO_TIMESTAMP, 1)] {
            socket::set_option(tap.as_fd(), libc::SOL_SOCKET, option, &value.to_ne_bytes())?;
        }
        Ok(Tap { socket: Some(tap), buffer: vec![0; length as usize] })
    }

    /// Hands on the packets that wait, and looks at `most` frames at most.
    pub fn drain(&mut self, most: usize, mut take: impl FnMut(Packet<'_>)) {
        let (Some(socket), mut control) = (&self.socket, nix::cmsg_space!(TimeVal)) else { return };
        for _ in 0..most {
            let mut parts = [IoSliceMut::new(&mut self.buffer)];
            let Ok(got) =
                recvmsg::<LinkAddr>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty())
            else {
                return;
            };
            let time = |message| {
                if let ControlMessageOwned::ScmTimestamp(at) = message {
                    Some(at.num_microseconds())
                } else {
                    None
                }
            };
            let (at_us, length) =
                (got.cmsgs().into_iter().flatten().find_map(time).unwrap_or(0) as u64, got.bytes);
            let (Some(device), bytes) = (got.address, &self.buffer[..length]) else { continue };
            let Some((from, to, payload)) = parse(bytes) else { continue };
            let ends = match (device.pkttype(), device.ifindex() as u32 == LOOPBACK) {
                (libc::PACKET_HOST, is_loopback) => [Some((to, from)), is_loopback.then_some((from, to))],
                (libc::PACKET_OUTGOING, false) => [Some((from, to)), None],
                _ => continue,
            };
            take(Packet { at_us, bytes, payload, ends });
        }
    }

    /// The number of frames for which there was no room since the last call.
    pub fn dropped(&self) -> u32 {
        /// The option with `struct tpacket_stats`.
        const PACKET_STATISTICS: i32 = 6;
        let read =
            |socket: &OwnedFd| socket::option(socket.as_fd(), libc::SOL_PACKET, PACKET_STATISTICS, 8).ok();
        self.socket
            .as_ref()
            .and_then(read)
            .and_then(|stats| stats.last_chunk().copied())
            .map_or(0, u32::from_ne_bytes)
    }
}

impl Drop for Tap {
    /// Closing a packet socket waits for a grace period of the kernel's.
    fn drop(&mut self) {
        let socket = self.socket.take();
        let _ = linux::threads::spawn("tap", move || drop(socket));
    }
}
